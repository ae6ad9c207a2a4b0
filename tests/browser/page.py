"""The console as its reader sees it: texts, buttons and keys. Every wait has a limit."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException, WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement

from tests.cluster.harness import Member
from tests.waiting import wait_until

SECONDS = 30.0
_NETWORK = "Failed to load resource"


class Page:
    """One tab with the console of one member."""

    def __init__(self, profile: Path, driver: str) -> None:
        options = webdriver.ChromeOptions()
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        for flag in ("headless=new", "no-sandbox", "disable-gpu", "disable-dev-shm-usage"):
            options.add_argument(f"--{flag}")
        options.add_argument("--window-size=1280,900")
        options.add_argument(f"--user-data-dir={profile}")
        self.driver = webdriver.Chrome(options=options, service=Service(driver))

    def open(self, member: Member, place: str = "") -> None:
        """Open `member`'s console at a route such as "data/app/", with "Show values" chosen."""
        self.driver.get(f"{member.client_url}/ui/style/base.css")
        self.run("sessionStorage.setItem('values', 'shown')")
        self.visit(f"{member.client_url}/ui/", place)

    def visit(self, url: str, place: str = "") -> None:
        self.driver.get("about:blank")
        self.driver.get(f"{url}#{place}")

    def go(self, place: str) -> None:
        self.run("location.hash = arguments[0]", place)

    def run(self, script: str, *arguments: object) -> Any:
        return self.driver.execute_script(script, *arguments)

    def emulate(self, command: str, **fields: object) -> None:
        """Emulate another device, using a command from Chromium's `Emulation` domain."""
        self.driver.execute_cdp_cmd(f"Emulation.{command}", fields)  # type: ignore[no-untyped-call]

    # -- reading

    def requests(self, path: str) -> int:
        """The number of responses that the page has received from an API path."""
        urls = self.run("return performance.getEntriesByType('resource').map(e => e.name)")
        return sum(url.endswith(path) for url in urls)

    def text(self, selector: str = "body") -> str:
        """The visible text of all elements matching `selector`, with whitespace collapsed."""
        found = (
            "return [...document.querySelectorAll(arguments[0])].map(e => e.innerText).join('\\n')"
        )
        return " ".join(str(self.run(found, selector)).split())

    def shows(self, text: str, selector: str = "body") -> None:
        """Wait until the page shows `text`."""
        self.wait(f"{selector} shows {text!r}", lambda: text in self.text(selector))

    def hides(self, text: str, selector: str = "body") -> None:
        self.wait(f"{selector} hides {text!r}", lambda: text not in self.text(selector))

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        def patient() -> bool:
            try:
                return condition()
            except StaleElementReferenceException:
                return False

        try:
            wait_until(what, patient, SECONDS)
        except AssertionError as error:
            seen = "\n".join(["The page shows:", self.text(), "The browser's log:", *self._log()])
            raise AssertionError(f"{error}. {seen}") from error

    # -- acting

    def click(self, text: str, selector: str = "button, a") -> None:
        """Click the first visible element with this text, as soon as it appears."""

        def clicked() -> bool:
            for element in self.driver.find_elements(By.CSS_SELECTOR, selector):
                if element.is_displayed() and " ".join(element.text.split()) == text:
                    element.click()
                    return True
            return False

        self.wait(f"there is {text!r} to click", clicked)

    def field(self, selector: str) -> WebElement:
        self.wait(f"there is {selector}", lambda: bool(self.text("body")) and self._has(selector))
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def _has(self, selector: str) -> bool:
        return bool(self.driver.find_elements(By.CSS_SELECTOR, selector))

    def fill(self, selector: str, text: str) -> None:
        """Replace the text of an input."""
        element = self.field(selector)
        element.send_keys(Keys.CONTROL, "a")
        element.send_keys(text)

    def press(self, *keys: str) -> None:
        """Send key presses to the focused element."""
        self.driver.switch_to.active_element.send_keys(*keys)

    # -- teardown

    def errors(self) -> list[str]:
        """The errors in the browser's log, excluding HTTP responses such as 403 or 503."""
        return [text for text in self._log() if _NETWORK not in text and "WebSocket" not in text]

    def _log(self) -> list[str]:
        """The browser's messages since the last call."""
        entries = self.driver.get_log("browser")  # type: ignore[no-untyped-call]
        return [f"{entry['level']}: {entry['message']}" for entry in entries]

    def close(self) -> None:
        try:
            self.driver.quit()
        except WebDriverException as error:
            raise AssertionError(f"the browser has ended: {error.msg}") from error
