"""The server of `eskerctl ui` over a snapshot, its protection, and the page of `space -w html`."""

from __future__ import annotations

import json
import re
import socket
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from yarl import URL

from esker.client import PermissionDenied, Unimplemented, connect_blocking, rpcs
from esker.ctl.cli import run
from esker.ctl.output import b64
from esker.ctl.ui.cluster import ClusterSource
from esker.ctl.ui.page import page_of
from esker.ctl.ui.server import serving
from esker.ctl.ui.snapshot import SnapshotSource
from esker.node.files.etcd_files.convert import to_esker
from esker.protocol.messages import MemberRequest
from esker.tool_error import ToolError
from tests.etcd_snapshots import unpack
from tests.unit.ctl.fake_cluster import respond_with

ALL = {"key": b64(b"\0"), "range_end": b64(b"\0")}


class Browser:
    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self.session = session
        self.url = URL(url)
        self.token = self.url.parts[1]

    async def call(self, path: str, body: object, **headers: str) -> tuple[int, Any]:
        url = self.url.join(URL(f"../v3/{path}"))
        async with self.session.post(url, json=body, headers=headers) as response:
            is_json = response.content_type == "application/json"
            return response.status, await (response.json() if is_json else response.text())


@asynccontextmanager
async def browsing(path: Path, scratch: Path) -> AsyncIterator[Browser]:
    with (
        closing(SnapshotSource(str(path), str(scratch))) as source,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        async with serving(source, listener) as url, aiohttp.ClientSession() as session:
            yield Browser(session, url)


@pytest.fixture
async def browser(tmp_path: Path) -> AsyncIterator[Browser]:
    async with browsing(unpack("mixed-3.6", tmp_path), tmp_path) as opened:
        yield opened


async def test_nothing_is_served_without_the_token(browser: Browser) -> None:
    paths = ("ui/", "ui/lib/source.js", "v3/watch", "v3/kv/range", "")
    for start in ("/", "//", "/é/", f"/{browser.token[:-1]}/", f"/{browser.token}x/"):
        for path in paths:
            method = "POST" if path.endswith("range") else "GET"
            url = browser.url.with_path(start + path)
            async with browser.session.request(method, url, json=ALL) as response:
                assert response.status == 403, url
                assert browser.token not in f"{response.headers}{await response.text()}"


async def test_the_token_does_not_leak_to_other_ports_or_sites(browser: Browser) -> None:
    async with browser.session.get(browser.url) as page:
        assert page.status == 200
        assert "Set-Cookie" not in page.headers
        assert page.headers["Referrer-Policy"] == "same-origin"
        assert "frame-ancestors 'none'" in page.headers["Content-Security-Policy"]


async def test_other_pages_are_rejected_even_with_the_token(browser: Browser) -> None:
    rebound = f"evil.example:{browser.url.port}"
    for headers in (
        {"Origin": "https://evil.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
        {"Host": rebound},
        {"Host": rebound, "Origin": f"http://{rebound}"},
    ):
        assert (await browser.call("kv/range", ALL, **headers))[0] == 403, headers
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await browser.session.ws_connect(browser.url.join(URL("../v3/watch")), headers=headers)
    tunneled = {"Host": "localhost:8379", "Origin": "http://localhost:8379"}
    assert (await browser.call("kv/range", ALL, **tunneled))[0] == 200


async def test_a_snapshot_is_read_only(browser: Browser) -> None:
    delete = {"success": [{"request_delete_range": ALL}]}
    for path, body in (
        ("kv/deleterange", ALL),
        ("kv/txn", delete),
        ("kv/txn", {"success": [{"request_txn": delete}]}),
        ("kv/compaction", {"revision": 700}),
    ):
        assert (await browser.call(path, body))[0] == 501, path
    assert (await browser.call("kv/range", ALL))[1]["count"] == "182"


async def test_malformed_requests(browser: Browser) -> None:
    for path, body in (
        ("kv/range", []),
        ("kv/range", {"key": 5}),
        ("maintenance/describe", {"values": "x"}),
        ("maintenance/space", {"prefix": "x"}),
    ):
        assert (await browser.call(path, body))[0] == 400, body


@pytest.mark.parametrize("converted", [False, True])
async def test_keys_history_and_space_in_both_formats(converted: bool, tmp_path: Path) -> None:
    path = unpack("mixed-3.6", tmp_path)
    if converted:
        to_esker(str(path), str(path := tmp_path / "esker.db"), lambda done, left: None)
    before = path.read_bytes()
    async with browsing(path, tmp_path) as browser:
        _, now = await browser.call("kv/range", ALL)
        assert (now["header"]["revision"], now["count"]) == ("724", "182")
        _, then = await browser.call("kv/range", ALL | {"revision": 300})
        assert max(int(kv["mod_revision"]) for kv in then["kvs"]) <= 300
        status, error = await browser.call("kv/range", ALL | {"revision": 199})
        assert status == 400 and "has been compacted" in error["message"]

        space: dict[str, Any] = {}
        while "report" not in space:
            _, space = await browser.call("maintenance/space", {"prefix": b64(b"/mixed/")})
        assert space["report"]["tree"]["prefix"].startswith("/mixed/")
        assert any(b64decode(kv["key"]).startswith(b"/mixed/") for kv in now["kvs"])
    assert path.read_bytes() == before


@pytest.mark.parametrize("converted", [False, True])
async def test_a_truncated_file_is_rejected(converted: bool, tmp_path: Path) -> None:
    path = unpack("mixed-3.6", tmp_path)
    if converted:
        to_esker(str(path), str(path := tmp_path / "esker.db"), lambda done, left: None)
    path.write_bytes(path.read_bytes()[:20480])
    with pytest.raises(ToolError, match=re.escape(str(path))):
        SnapshotSource(str(path), str(tmp_path))


def test_a_port_in_use(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert run(["ui", "--port", str(taken.getsockname()[1])]) == 1
    assert re.search("in use.*--port", capsys.readouterr().err)


def test_the_page_embeds_only_the_report(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["space", "--from", str(unpack("registry-3.4", tmp_path)), "-w"]
    assert run([*command, "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert run([*command, "html"]) == 0
    page = capsys.readouterr().out
    (embedded,) = re.findall(r'id="report">(.*?)</script>', page)
    assert json.loads(embedded) == report
    assert not re.search(r'url\("(?!data:)|\bsrc="|^import ', page, re.MULTILINE)

    hostile = "</script><!--<img src=x>"
    report["tree"]["prefix"] = report["findings"][0]["text"] = hostile
    assert "<img" not in page_of(report, hostile)


async def test_a_member_that_denies_access_is_not_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(path: str, _body: object, _endpoint: str) -> Any:
        if path == "maintenance/status":
            raise PermissionDenied("etcdserver: permission denied")
        if path == "maintenance/quota":
            raise Unimplemented("unknown method")
        return {"members": [{"ID": "1", "clientURLs": ["http://a:2379"]}]}

    respond_with(monkeypatch, call)
    with connect_blocking() as client, pytest.raises(PermissionDenied):
        await ClusterSource(client, str(tmp_path)).handlers[rpcs.MEMBER_STATUS](MemberRequest(1))
