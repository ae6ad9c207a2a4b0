"""Every path with every HTTP method."""

from __future__ import annotations

import json

import pytest

from esker.node.api.rpcs import RPCS
from tests.unit.node.raw_http import post
from tests.unit.node.server.http_client import Client, Response, started


def paths(version: str = "/v3/") -> list[str]:
    """Return the paths of all RPCs."""
    return [version + path[1:] for rpc in RPCS for path in (rpc.path, rpc.old_path) if path]


PATHS = paths()


async def send_all(
    client: Client, method: str, targets: list[str], *headers: str
) -> list[Response]:
    """Pipeline one request per target."""
    more = "".join(f"{header}\r\n" for header in ("Host: here", *headers))
    raw = "".join(f"{method} {target} HTTP/1.1\r\n{more}\r\n" for target in targets)
    return await client.ask(raw.encode(), count=len(targets))


def test_the_alias_has_every_call() -> None:
    assert len(PATHS) > 45
    assert [path.replace("/v3beta/", "/v3/") for path in paths("/v3beta/")] == PATHS


@pytest.mark.parametrize("version", ["/v3/", "/v3beta/"])
@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "PATCH"])
async def test_every_call_is_a_post(client: Client, method: str, version: str) -> None:
    for response in await send_all(client, method, paths(version)):
        assert response.status == 501
        assert response.json() == {
            "error": "Method Not Allowed",
            "message": "Method Not Allowed",
            "code": 12,
        }
        assert response.headers["Content-Type"] == "application/json"


@pytest.mark.parametrize("method", ["POST", "GET"])
async def test_no_call_has_a_trailing_slash_or_another_prefix(client: Client, method: str) -> None:
    wrong = [path + "/" for path in PATHS]
    wrong += [path.replace("/v3/", "/v3//") for path in PATHS]
    wrong += [path.upper().replace("/V3/", "/v3/") for path in PATHS]
    for response in await send_all(client, method, wrong, "Content-Length: 0"):
        assert (response.status, response.json()["code"]) == (404, 5)
    alpha = [path.replace("/v3/", "/v3alpha/") for path in PATHS]
    for response in await send_all(client, method, alpha, "Content-Length: 0"):
        assert response.status == 404


async def test_options_succeeds_on_every_path(client: Client) -> None:
    targets = [*PATHS, "/", "/nothing", "/health", "/version", "/metrics", "/v3"]
    for response in await send_all(client, "OPTIONS", targets, "Origin: http://browser"):
        assert (response.status, response.body) == (200, b"")
        assert response.headers["Access-Control-Allow-Origin"] == "*"
        assert response.headers["Access-Control-Allow-Methods"] == "POST, GET, OPTIONS, PUT, DELETE"
        assert "Content-Type" not in response.headers
        assert response.headers["Access-Control-Allow-Headers"]


async def test_the_host_whitelist_covers_every_path() -> None:
    client = await started(host_whitelist=("good.example",))
    targets = [*PATHS, "/", "/nothing", "/health", "/version", "/metrics", "/v3"]
    for method in ("POST", "GET", "OPTIONS"):
        for response in await send_all(client, method, targets, "Content-Length: 0"):
            assert response.status == 421
    assert client.calls == 0
    await client.stop()


@pytest.mark.parametrize(
    "kind",
    ["application/json", "text/plain", "application/x-www-form-urlencoded", "x", "a/b; c=\xe9", ""],
)
async def test_the_content_type_is_ignored(client: Client, kind: str) -> None:
    request = post("/v3/kv/range", {"key": "YQ=="}, f"Content-Type: {kind}")
    (response,) = await client.ask(request)
    assert (response.status, response.headers["Content-Type"]) == (200, "application/json")
    assert json.loads(response.body)["header"]


async def test_bytes_after_the_message_are_ignored(client: Client) -> None:
    (response,) = await client.ask(post("/v3/kv/range", b'{"key":"YQ=="} junk'))
    assert response.status == 200


async def test_oversized_headers_are_rejected(client: Client) -> None:
    for header in ("X-Long: " + "a" * 9000, "a" * 9000 + ": x"):
        response = await client.until_closed(post("/v3/kv/range", {"key": "YQ=="}, header))
        assert response.split(b" ", 2)[1] == b"400"
    line = f"POST /v3/kv/range?{'a' * 9000} HTTP/1.1\r\nHost: x\r\n\r\n"
    assert (await client.until_closed(line.encode())).split(b" ", 2)[1] == b"400"
    assert client.calls == 0
