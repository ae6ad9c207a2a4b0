"""The files of the console: types, compression, tags, and the policy for browsers."""

from __future__ import annotations

import gzip
import re

import pytest

from esker.node.server.health import Health
from esker.node.server.http.console import FOLDER, KINDS, Console
from esker.node.server.http.pages import NOT_ALLOWED, NOT_FOUND, Page, Pages
from tests.unit.node.fake_server import FakeServer

CONSOLE = Console()


def get(path: str, **headers: str) -> Page:
    return CONSOLE.get(
        "GET", path, {name.replace("_", "-"): text for name, text in headers.items()}
    )


def header(page: Page, name: str) -> str:
    found = re.search(rf"^{name}: (.*)\r$", page.headers, re.MULTILINE)
    assert found, page.headers
    return found[1]


def test_the_page_and_its_parts() -> None:
    page = get("/ui/")
    assert (page.status, page.kind) == (200, "text/html; charset=utf-8")
    loaded = re.findall(rb'(?:href|src)="([^"]+)"', page.body)
    assert len(loaded) > 4
    for name in loaded:
        assert get(f"/ui/{name.decode()}").status == 200


def test_a_copy_of_the_browser_is_used_again() -> None:
    page = get("/ui/main.js")
    again = get("/ui/main.js", if_none_match=header(page, "ETag"))
    assert (again.status, header(again, "ETag")) == (304, header(page, "ETag"))
    assert get("/ui/main.js", if_none_match='W/"other"').status == 200


def test_compression() -> None:
    packed = get("/ui/main.js", accept_encoding="gzip, deflate, br")
    assert header(packed, "Content-Encoding") == "gzip"
    assert gzip.decompress(packed.body) == get("/ui/main.js").body
    assert "Content-Encoding" not in get("/ui/main.js").headers


@pytest.mark.parametrize(
    "path",
    ["/ui/../serve/console.py", "/ui/console.py", "/ui//main.js", "/ui/fonts", "/ui/LICENSE"],
)
def test_other_files_are_not_served(path: str) -> None:
    assert get(path) is NOT_FOUND


def test_other_methods() -> None:
    assert CONSOLE.get("POST", "/ui/", {}) is NOT_ALLOWED
    assert CONSOLE.get("HEAD", "/ui/", {}).status == 200
    assert header(get("/ui"), "Location") == "/ui/"


def test_no_script_and_no_style_inside_of_the_page() -> None:
    """The policy forbids them, and every file comes from the member itself."""
    policy = header(get("/ui/"), "Content-Security-Policy")
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    for path in FOLDER.rglob("*"):
        if path.suffix in KINDS and path.suffix != ".woff2":
            text = path.read_text()
            assert not re.search(
                r"innerHTML|outerHTML|insertAdjacentHTML|\beval\(|new Function", text
            )
            addresses = re.findall(r"https?://[\w.]+", text)
            assert set(addresses) <= {"http://www.w3.org"}, path


async def test_a_browser_is_sent_to_the_console() -> None:
    server = FakeServer()
    health = Health(server, server, server.alarms, None)  # type: ignore[arg-type]
    pages = Pages(health, lambda: b"", dict, CONSOLE.get)
    browser = {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    sent = await pages.get("GET", "/", {}, browser)
    assert (sent.status, header(sent, "Location")) == (302, "/ui/")
    assert await pages.get("GET", "/", {}, {"accept": "*/*"}) == NOT_FOUND
    assert (await pages.get("GET", "/ui/", {}, browser)).status == 200
    assert await Pages(health, lambda: b"").get("GET", "/ui/", {}, browser) == NOT_FOUND
