"""What browsers get: the files of the console, and the policy on origins."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

import aiohttp
import pytest
from yarl import URL

from esker.node.config.settings import NodeConfig
from esker.node.web.console import CONTENT_TYPES, FOLDER, POLICY
from esker.node.web.origins import OriginPolicy
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.http_client import Client, started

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


# -- which web pages may call a member: `--cors`, and the defence against DNS rebinding


GOOD, EVIL = "https://good.example", "https://evil.example"
REBOUND = {"Origin": "http://evil.example:2379", "Host": "evil.example:2379"}


@pytest.mark.parametrize(
    ("cors", "headers", "allowed", "allow_origin"),
    [
        (NodeConfig().cors, {}, True, None),
        (NodeConfig().cors, {"Origin": EVIL}, False, None),
        ((), {"Origin": "null"}, False, None),
        ((), {"Origin": "http://localhost:1", "Host": "localhost:1"}, True, None),
        ((), {"Origin": "http://[::1]:1", "Host": "[::1]:1"}, True, None),
        ((), {"Origin": "http://localhost:2", "Host": "localhost:1"}, False, None),
        ((), {"Origin": "https://localhost:1", "Host": "localhost:1"}, False, None),
        ((), REBOUND, False, None),
        ((), {"Origin": "http://localhost.example", "Host": "localhost.example"}, False, None),
        ((), {"Host": "evil.example"}, True, None),
        ((GOOD,), {"Origin": GOOD}, True, GOOD),
        ((GOOD,), {"Origin": GOOD, "Host": "good.example"}, True, GOOD),  # A local reverse proxy.
        ((GOOD,), {"Origin": "http://localhost:1", "Host": "localhost:1"}, True, None),
        ((GOOD,), {"Origin": EVIL}, False, None),
        (("*",), {"Origin": EVIL}, True, "*"),
    ],
)
async def test_posts_and_websockets(
    cors: tuple[str, ...], headers: dict[str, str], allowed: bool, allow_origin: str | None
) -> None:
    client = await started(cors=cors)
    async with aiohttp.ClientSession(
        "http://{}:{}".format(*client.address), headers=headers
    ) as http:
        # A text/plain body needs no preflight, so any page can send it with mode "no-cors".
        async with http.post("/v3/kv/put", data='{"key":"YQ=="}') as response:
            assert response.status == (200 if allowed else 403)
            assert response.headers.get("Access-Control-Allow-Origin") == allow_origin
        assert client.member.driver.commit_index == allowed
        try:
            await (await http.ws_connect("/v3/lease/keepalive")).close()
            status = 101
        except aiohttp.WSServerHandshakeError as error:
            status = error.status
        assert status == (101 if allowed else 403)
    await client.stop()


async def test_a_member_accepts_only_its_own_names() -> None:
    port = LoneMember(cors=(), advertise_client_urls=("http://db.example:2379",)).client_port
    (address,) = await port.start(["http://127.0.0.1:0"])
    async with aiohttp.ClientSession("http://{}:{}".format(*address)) as http:
        for host, status in (("db.example", 200), ("10.0.0.1:2379", 200), ("evil.example", 403)):
            headers = {"Origin": f"http://{host}", "Host": host}
            async with http.post("/v3/kv/range", json={"key": "YQ=="}, headers=headers) as response:
                assert response.status == status
    await port.stop(0.1)


def test_the_host_whitelist() -> None:
    policy = OriginPolicy((), ("db.example",))
    assert policy.rejection("http://db.example", "db.example", tls=False) is None
    assert policy.rejection(None, "other", tls=False) == (421, "host is not whitelisted")
    # As in etcd: with TLS, the server certificate already defeats DNS rebinding.
    assert policy.rejection(None, "other", tls=True) is None
    assert policy.rejection("https://other", "other", tls=True) is None
