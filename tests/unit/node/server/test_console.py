"""The files of the console: types, compression, tags, and the policy for browsers."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

import aiohttp
import pytest
from yarl import URL

from esker.node.server.http.console import CONTENT_TYPES, FOLDER, POLICY
from tests.unit.node.server.http_client import Client

BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@pytest.fixture
async def http(client: Client) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession("http://{}:{}".format(*client.address)) as session:
        yield session


async def fetch(
    http: aiohttp.ClientSession,
    path: str,
    headers: dict[str, str] | None = None,
    method: str = "GET",
) -> aiohttp.ClientResponse:
    url = URL(path, encoded=True)
    response = await http.request(method, url, headers=headers, allow_redirects=False)
    await response.read()
    return response


async def test_the_page_and_its_assets(http: aiohttp.ClientSession) -> None:
    page = await fetch(http, "/ui/")
    assert (page.status, page.headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert page.headers["Content-Security-Policy"] == POLICY
    assets = re.findall(r'(?:href|src)="([^"]+)"', await page.text())
    assert len(assets) > 4
    for name in assets:
        assert (await fetch(http, f"/ui/{name}")).status == 200


async def test_a_cached_file_is_not_sent_again(http: aiohttp.ClientSession) -> None:
    etag = (await fetch(http, "/ui/main.js")).headers["ETag"]
    again = await fetch(http, "/ui/main.js", {"If-None-Match": etag})
    assert (again.status, again.headers["ETag"]) == (304, etag)
    assert (await fetch(http, "/ui/main.js", {"If-None-Match": 'W/"other"'})).status == 200


@pytest.mark.parametrize(
    "name", ["../console.py", "%2e%2e/console.py", "/main.js", "fonts", "fonts/LICENSE.txt"]
)
async def test_other_files_are_not_served(http: aiohttp.ClientSession, name: str) -> None:
    assert (await fetch(http, f"/ui/{name}")).status == 404


async def test_other_methods(http: aiohttp.ClientSession) -> None:
    assert (await fetch(http, "/ui/", method="POST")).status == 405
    assert (await fetch(http, "/ui/", method="HEAD")).status == 200
    assert (await fetch(http, "/ui")).headers["Location"] == "/ui/"


def test_no_inline_scripts_and_no_foreign_urls() -> None:
    assert "default-src 'none'" in POLICY
    assert "unsafe" not in POLICY
    for path in FOLDER.rglob("*"):
        if path.suffix in CONTENT_TYPES and path.suffix != ".woff2":
            text = path.read_text()
            assert not re.search(
                r"innerHTML|outerHTML|insertAdjacentHTML|\beval\(|new Function", text
            )
            addresses = re.findall(r"https?://[\w.]+", text)
            assert set(addresses) <= {"http://www.w3.org"}, path


async def test_a_browser_is_redirected_to_the_console(http: aiohttp.ClientSession) -> None:
    response = await fetch(http, "/", BROWSER)
    assert (response.status, response.headers["Location"]) == (302, "/ui/")
    assert (await fetch(http, "/")).status == 404
