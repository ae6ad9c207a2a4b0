"""The headers of gRPC requests and responses: method, credentials and status."""

from __future__ import annotations

import binascii
import re
from base64 import b64decode
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from esker.node.server.calls import Calls
from esker.node.server.routes import Route
from esker.node.services.methods import ANONYMOUS, Credentials
from esker.protocol.codec.error_details import status_message
from esker.protocol.http2.headers import Fields, HeaderParser
from esker.protocol.status import (
    INTERNAL,
    INVALID_ARGUMENT,
    UNIMPLEMENTED,
    ErrorStatus,
    RequestFailed,
)

CONTENT_TYPE = b"application/grpc"
_TIMEOUT_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX: Final = 8
_TEXT_LENGTH_MAX = 1000
"""Longer error messages are truncated. They must fit into one frame, at up to 12 bytes per
character.
"""
_ECHOED_BYTES_MAX = 64
"""The longest content type that is echoed, and the longest client version that is kept."""


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a header field as an HPACK literal without indexing."""
    return b"\x00" + _string(name) + _string(value)


def _string(text: bytes) -> bytes:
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


def _response_headers(content_type: bytes) -> bytes:
    """The first byte is `:status 200`."""
    return b"\x88" + literal(b"content-type", content_type)


RESPONSE_HEADERS: Final = _response_headers(CONTENT_TYPE)
OK_TRAILERS: Final = literal(b"grpc-status", b"0")


def trailers(status: ErrorStatus | None) -> bytes:
    """Return the trailers of a response. None means OK."""
    if status is None:
        return OK_TRAILERS
    text = status.text[:_TEXT_LENGTH_MAX].strip(" ")
    # The message may quote bytes from the client that are not UTF-8. They go back unchanged.
    quoted = quote(text, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}~", errors="surrogateescape")
    block = literal(b"grpc-status", b"%d" % status.code)
    block += literal(b"grpc-message", quoted.encode())
    if status.info is not None:
        details = binascii.b2a_base64(status_message(status), newline=False).rstrip(b"=")
        block += literal(b"grpc-status-details-bin", details)
    return block


def parse_timeout(timeout: bytes) -> float:
    """Return a `grpc-timeout` value in seconds. Raises RequestFailed if it is malformed.

    >>> parse_timeout(b"250m")
    0.25
    """
    digits, unit = timeout[:-1], _TIMEOUT_UNITS.get(timeout[-1:])
    if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        raise RequestFailed(INTERNAL, f"malformed grpc-timeout: {_decoded(timeout)}")
    return int(digits) * unit


def _decoded(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")


class GrpcHead:
    """The parsed headers of a request.

    - `route`: None if the request is rejected, with `rejection` and the HTTP status `status`.
    - `http`: all its fields, if it is not a gRPC request. It has no `route` then.
    - `gzip`: messages with the compression flag use gzip.
    - `version`: the etcd API version that the client reports, if any.
    """

    def __init__(
        self,
        route: Route | None,
        credentials: Credentials = ANONYMOUS,
        gzip: bool = False,
        response_headers: bytes = RESPONSE_HEADERS,
        *,
        rejection: ErrorStatus | None = None,
        status: int = 200,
        version: str = "",
        http: Fields | None = None,
    ) -> None:
        self.route, self.credentials, self.gzip = route, credentials, gzip
        self.response_headers, self.rejection, self.status = response_headers, rejection, status
        self.version, self.http = version, http


class GrpcRules:
    """The header parser and the settings that all gRPC connections share.

    - `streams_max`: the maximum number of concurrent RPCs per connection, or 0 for no limit.
    - `ping_seconds`: a client that is silent for this long is pinged. Its connection is closed
      unless it responds within `pong_seconds`.
    """

    def __init__(
        self,
        calls: Calls,
        routes: Iterable[Route],
        *,
        streams_max: int = 0,
        ping_seconds: float = 7200.0,
        pong_seconds: float = 20.0,
    ) -> None:
        self.calls = calls
        self.headers = HeaderParser(self._parse)
        self.streams_max = streams_max
        self.ping_seconds = ping_seconds
        self.pong_seconds = pong_seconds
        self._routes = {route.method.rpc.grpc_path.encode(): route for route in routes}
        self._services = {path.rpartition(b"/")[0] for path in self._routes}

    def _parse(self, fields: Fields) -> GrpcHead:
        """The result is cached across timeouts, so it must not depend on `grpc-timeout`."""
        headers = dict(fields)
        if not headers.get(b"content-type", b"").startswith(CONTENT_TYPE):
            return GrpcHead(None, http=[each for each in fields if each[0] != b"grpc-timeout"])
        rejected = _rejection(headers)
        if rejected is not None:
            return rejected
        path = headers.get(b":path", b"")
        route = self._routes.get(path)
        if route is None:
            return GrpcHead(None, rejection=ErrorStatus(UNIMPLEMENTED, self._unknown(path)))
        encoding = headers.get(b"grpc-encoding", b"")
        if encoding not in (b"", b"identity", b"gzip"):
            text = f'grpc: Decompressor is not installed for grpc-encoding "{_decoded(encoding)}"'
            return GrpcHead(None, rejection=ErrorStatus(UNIMPLEMENTED, text))
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        credentials = Credentials(
            token.decode("latin-1").removeprefix("Bearer ").strip(),
            "",
            headers.get(b"hasleader") == b"true",
        )
        kind = headers[b"content-type"]
        response = _response_headers(kind if len(kind) <= _ECHOED_BYTES_MAX else CONTENT_TYPE)
        version = headers.get(b"client-api-version", b"").decode()[:_ECHOED_BYTES_MAX]
        return GrpcHead(route, credentials, encoding == b"gzip", response, version=version)

    def _unknown(self, path: bytes) -> str:
        service, slash, method = path.rpartition(b"/")
        if not slash or not service.startswith(b"/"):
            return f'malformed method name: "{_decoded(path)}"'
        name = _decoded(service[1:])
        if service in self._services:
            return f"unknown method {_decoded(method)} for service {name}"
        return f"unknown service {name}"


def _rejection(headers: dict[bytes, bytes]) -> GrpcHead | None:
    """Check the rules of the gRPC protocol. The error messages are those of grpc-go."""

    def rejected(status: int, code: int, text: str) -> GrpcHead:
        return GrpcHead(None, rejection=ErrorStatus(code, text), status=status)

    kind = headers.get(b"content-type", b"")
    if not re.fullmatch(rb"application/grpc([+;].*)?", kind):
        text = f'invalid gRPC request content-type "{_decoded(kind)}"'
        return rejected(415, INVALID_ARGUMENT, text)
    for name, value in headers.items():
        # A proxy may join the values of a repeated header with commas.
        if name.endswith(b"-bin") and not all(map(_is_base64, value.split(b","))):
            return rejected(400, INTERNAL, f"malformed binary metadata: {_decoded(name)}")
    method = headers.get(b":method", b"")
    if method != b"POST":
        text = f'Received a HEADERS frame with :method "{_decoded(method)}" which should be POST'
        return rejected(405, INTERNAL, text)
    try:
        headers.get(b"client-api-version", b"").decode()
    except UnicodeDecodeError:
        return rejected(200, INVALID_ARGUMENT, "etcdserver: invalid client api version")
    return None


def _is_base64(text: bytes) -> bool:
    text = text.strip()
    try:
        b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except binascii.Error:
        return False
    return True
