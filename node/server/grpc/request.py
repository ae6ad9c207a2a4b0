"""The headers of gRPC requests and answers: the method, the credentials, and the status.

Most requests of a client have equal headers. So the parsed headers are kept, and the next request
with the same bytes uses them again (`node.server.grpc.http2.heads`).
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from collections.abc import Iterable
from urllib.parse import quote

import msgspec

from esker.node.api.status import (
    INTERNAL,
    INVALID_ARGUMENT,
    UNIMPLEMENTED,
    ErrorStatus,
    RequestFailed,
)
from esker.node.codec.error_details import status_message
from esker.node.server.grpc.http2.hpack import HeaderField
from esker.node.server.routes import Route
from esker.node.services.methods import ANONYMOUS, Credentials, Method

PACKAGES = {
    "Lock": "v3lockpb",
    "Election": "v3electionpb",
    "Health": "grpc.health.v1",
}
"""The protobuf packages of some services. All other services are in `etcdserverpb`."""

CONTENT_TYPE = b"application/grpc"
_TIMEOUT_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX = 8
_TEXT_LENGTH_MAX = 1000
"""The length of the longest error text. It must fit into one frame, in which each character may
take 12 bytes.
"""


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a header field as a literal without indexing (HPACK). The client does not store
    such a field.
    """
    return b"\x00" + _text(name) + _text(value)


def _text(text: bytes) -> bytes:
    size = len(text)
    if size < 127:
        return bytes((size,)) + text
    size -= 127
    head = bytearray((127,))
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    head.append(size)
    return bytes(head) + text


def answer_head(content_type: bytes) -> bytes:
    """Return the headers of an answer. The first byte means `:status 200`."""
    return b"\x88" + literal(b"content-type", content_type)


ANSWER_HEAD = answer_head(CONTENT_TYPE)
"""The headers of most answers."""
OK_TRAILERS = literal(b"grpc-status", b"0")


def trailers(refusal: ErrorStatus | None) -> bytes:
    """Return the headers that end an answer. They hold its code and, for an error, its text."""
    if refusal is None:
        return OK_TRAILERS
    text = refusal.text[:_TEXT_LENGTH_MAX]
    # A text may contain bytes of the client that are not UTF-8. They are sent back unchanged.
    quoted = quote(text, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}~", errors="surrogateescape")
    block = literal(b"grpc-status", b"%d" % refusal.code)
    block += literal(b"grpc-message", quoted.encode())
    if refusal.info is not None:
        status = binascii.b2a_base64(status_message(refusal), newline=False).rstrip(b"=")
        block += literal(b"grpc-status-details-bin", status)
    return block


def seconds(timeout: bytes) -> float:
    """Return the value of a header `grpc-timeout`. Raise RequestFailed if it is malformed.

    >>> seconds(b"250m")
    0.25
    """
    digits, unit = timeout[:-1], _TIMEOUT_UNITS.get(timeout[-1:])
    if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        raise RequestFailed(INTERNAL, f"malformed grpc-timeout: {_text_of(timeout)}")
    return int(digits) * unit


def _text_of(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")


class GrpcHead(msgspec.Struct, frozen=True):
    """The parsed headers of a request.

    - `route`: the method of the API. It is None if the request is refused with `refusal` and the
      HTTP status `status`.
    - `gzip`: messages that are marked as compressed are compressed with gzip.
    - `answer`: the headers of the answer.
    - `version`: the version of etcd's API that the client was built for; empty if it is unknown.
    """

    route: Route | None
    credentials: Credentials = ANONYMOUS
    gzip: bool = False
    answer: bytes = ANSWER_HEAD
    refusal: ErrorStatus | None = None
    status: int = 200
    version: str = ""


def grpc_path(method: Method) -> bytes:
    """Return the path of a method, for example `/etcdserverpb.KV/Range`."""
    service = method.name.partition("/")[0]
    return f"/{PACKAGES.get(service, 'etcdserverpb')}.{method.name}".encode()


class GrpcRules:
    """Parses the headers of requests, and holds the settings of gRPC connections.

    - `streams_max`: the number of calls that one connection may have open. With 0, there is no
      limit.
    - `ping_seconds`: the time after which a silent client gets a ping. The client then has
      `pong_seconds` to answer. After that, the connection is closed.
    """

    def __init__(
        self,
        routes: Iterable[Route],
        *,
        streams_max: int = 0,
        ping_seconds: float = 7200.0,
        pong_seconds: float = 20.0,
    ) -> None:
        self.streams_max = streams_max
        self.ping_seconds = ping_seconds
        self.pong_seconds = pong_seconds
        self._routes = {grpc_path(route.method): route for route in routes}
        self._services = {path.rpartition(b"/")[0] for path in self._routes}

    def parse(self, fields: list[HeaderField]) -> GrpcHead:
        """Return what the headers of a request mean. `grpc-timeout` is not looked at, because the
        result also holds for requests with other timeouts.
        """
        headers = {field.name: field.value for field in fields}
        refused = _refusal(headers)
        if refused is not None:
            return refused
        path = headers.get(b":path", b"")
        route = self._routes.get(path)
        if route is None:
            return GrpcHead(None, refusal=ErrorStatus(UNIMPLEMENTED, self._unknown(path)))
        encoding = headers.get(b"grpc-encoding", b"")
        if encoding not in (b"", b"identity", b"gzip"):
            text = f'grpc: Decompressor is not installed for grpc-encoding "{_text_of(encoding)}"'
            return GrpcHead(None, refusal=ErrorStatus(UNIMPLEMENTED, text))
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        credentials = Credentials(
            token.decode("latin-1").removeprefix("Bearer ").strip(),
            "",
            headers.get(b"hasleader") == b"true",
        )
        answer = answer_head(headers[b"content-type"])
        version = headers.get(b"client-api-version", b"").decode()
        return GrpcHead(route, credentials, encoding == b"gzip", answer, version=version)

    def _unknown(self, path: bytes) -> str:
        service, slash, method = path.rpartition(b"/")
        if not slash or not service.startswith(b"/"):
            return f'malformed method name: "{_text_of(path)}"'
        name = _text_of(service[1:])
        if service in self._services:
            return f"unknown method {_text_of(method)} for service {name}"
        return f"unknown service {name}"


def _refusal(headers: dict[bytes, bytes]) -> GrpcHead | None:
    """Return the refusal of a request that breaks the rules of gRPC, or None if the request is
    valid. The texts are those of grpc-go.
    """

    def refused(status: int, code: int, text: str) -> GrpcHead:
        return GrpcHead(None, refusal=ErrorStatus(code, text), status=status)

    kind = headers.get(b"content-type", b"")
    if not re.fullmatch(rb"application/grpc([+;].*)?", kind):
        text = f'invalid gRPC request content-type "{_text_of(kind)}"'
        return refused(415, INVALID_ARGUMENT, text)
    for name, value in headers.items():
        if name.endswith(b"-bin") and not _is_base64(value):
            return refused(400, INTERNAL, f"malformed binary metadata: {_text_of(name)}")
    method = headers.get(b":method", b"")
    if method != b"POST":
        text = f'Received a HEADERS frame with :method "{_text_of(method)}" which should be POST'
        return refused(405, INTERNAL, text)
    try:
        headers.get(b"client-api-version", b"").decode()
    except UnicodeDecodeError:
        return refused(200, INVALID_ARGUMENT, "etcdserver: invalid client api version")
    return None


def _is_base64(text: bytes) -> bool:
    try:
        b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except binascii.Error:
        return False
    return True
