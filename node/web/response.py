"""An HTTP response, whichever protocol will carry it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import msgspec

JSON = {"Content-Type": "application/json"}


class Response(NamedTuple):
    """With `next_chunk`, the body is what that returns until it returns None. It raises
    ConnectionError to cut the response off, so that the client sees that it is incomplete.
    """

    status: int
    headers: Mapping[str, str] = {}
    body: bytes = b""
    next_chunk: Callable[[], Awaitable[bytes | None]] | None = None


def text(body: str, status: int = 200, **headers: str) -> Response:
    return Response(status, {"Content-Type": "text/plain; charset=utf-8", **headers}, body.encode())


def json(value: object, status: int = 200) -> Response:
    return Response(status, JSON, msgspec.json.encode(value))


NOT_FOUND = text("404 page not found\n", 404)
ONLY_GET = text("Method Not Allowed\n", 405, Allow="GET")
