"""eskerctl's HTTP/JSON client: endpoint failover, deadlines, TLS, auth tokens and streams."""

from __future__ import annotations

import base64
import http.client
import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from esker.ctl.tls import Files, describe_error, make_context
from esker.raft.net.sockets import enable_keepalive

UNKNOWN, UNAVAILABLE = 2, 14
LEADERLESS_ERRORS = (
    "etcdserver: no leader",
    "etcdserver: leader changed",
    "etcdserver: request timed out",
    "etcdserver: server stopped",
)
DEADLINE = "context deadline exceeded"

STALE_TOKEN_ERRORS = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
"""Errors that mean the token is no longer valid and the client must authenticate again."""

RETRY_SECONDS = (0.05, 1.0)
"""Initial and maximum backoff before reopening a stream. An election takes about 1 s."""


class CallError(Exception):
    """An error response. `message` is the server's text; `facts` is the metadata that esker
    attaches to some errors.
    """

    def __init__(
        self,
        message: str,
        status: int,
        code: int = UNKNOWN,
        facts: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.code = code
        self.facts = facts or {}


class Unreachable(CallError):
    """No endpoint responded in time. A write may still have been applied."""

    def __init__(self, reasons: Sequence[str]) -> None:
        super().__init__(f"{DEADLINE} ({'; '.join(reasons)})", 0, 4)


def is_retryable(error: CallError) -> bool:
    """Return whether the error is transient: no endpoint responded, or there was no leader.

    Lock and election errors always have code UNKNOWN, so they are matched by message.
    """
    return (
        isinstance(error, Unreachable)
        or error.code == UNAVAILABLE
        or error.message.startswith(LEADERLESS_ERRORS)
    )


class AuthenticationFailed(CallError):
    """The user name or password is wrong."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Connection settings. If `command_seconds` is None, requests have no deadline."""

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    command_seconds: float | None = 5.0
    dial_seconds: float = 2.0
    keepalive_idle: float = 2.0
    keepalive_seconds: float = 6.0
    files: Files = field(default_factory=Files)
    skip_verify: bool = False
    secure: bool = False
    """Use TLS for endpoints without a scheme, even if no TLS files are set."""
    user: str = ""
    password: str = field(default="", repr=False)


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def unb64(text: str) -> bytes:
    return base64.b64decode(text)


class Client:
    """Sends each request to the first reachable endpoint, and raises CallError on failure.

    The constructor raises BadFile if the TLS files are unusable.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._context = self._new_context() if any(settings.files) else None
        self._tokens: dict[str, str] = {}

    def with_settings(self, **changes: Any) -> Client:
        """Return a client with different settings that shares this client's tokens."""
        other = Client(replace(self.settings, **changes))
        other._tokens = self._tokens
        return other

    def call(self, path: str, body: Mapping[str, Any], endpoint: str | None = None) -> Any:
        """Send a unary request to `endpoint`, or to the first reachable one."""
        with self.open(path, [body], endpoint, self.settings.command_seconds) as call:
            return call.read()

    def invalidate_token(self, message: str) -> bool:
        """If `message` reports a stale token, drop the cached tokens and return True.

        The next request then authenticates again.
        """
        if not self._tokens or not any(text in message for text in STALE_TOKEN_ERRORS):
            return False
        self._tokens.clear()
        return True

    def stream(
        self, path: str, body: Mapping[str, Any], endpoint: str | None = None
    ) -> Iterator[Any]:
        """Yield the messages of a streaming RPC."""
        with self.open(path, [body], endpoint, self.settings.command_seconds) as messages:
            yield from messages

    def open(
        self,
        path: str,
        bodies: Sequence[Mapping[str, Any]],
        endpoint: str | None,
        first_timeout: float | None,
    ) -> OpenCall:
        """Start an RPC, authenticating again if the token is stale.

        `bodies` must hold every request, because a member stops reading once it starts to respond.
        The first message must arrive within `first_timeout`; later ones have no deadline.
        """
        try:
            return self._request(path, bodies, endpoint, first_timeout)
        except CallError as error:
            if not self.invalidate_token(error.message):
                raise
        return self._request(path, bodies, endpoint, first_timeout)

    def get_page(self, path: str, endpoint: str) -> bytes:
        """GET a page such as /metrics and return its body."""
        timeout = self.settings.command_seconds
        deadline = time.monotonic() + timeout if timeout is not None else None
        try:
            connection = self._connect(endpoint, deadline)
            with closing(connection):
                connection.request("GET", path)
                response = connection.getresponse()
                if response.status != http.client.OK:
                    raise CallError(f"HTTP status {response.status}", response.status)
                return response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable([_reason(endpoint, error)]) from error

    def _parse_endpoint(self, endpoint: str) -> tuple[str, int, bool]:
        """Return the host, the port, and whether the endpoint uses TLS."""
        parts = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}")
        tls_by_default = self.settings.secure or any(self.settings.files)
        secure = parts.scheme == "https" or (not parts.scheme and tls_by_default)
        return parts.hostname or "127.0.0.1", parts.port or 2379, secure

    def _request(
        self,
        path: str,
        bodies: Sequence[Mapping[str, Any]],
        endpoint: str | None,
        timeout: float | None,
    ) -> OpenCall:
        """Send one request, failing over to the next endpoint only if the connect fails.

        Once an endpoint may have received the request, a retry could apply it twice.
        """
        deadline = time.monotonic() + timeout if timeout is not None else None
        reasons = []
        for candidate in [endpoint] if endpoint else self.settings.endpoints:
            try:
                connection = self._connect(candidate, deadline)
            except OSError as error:
                reasons.append(_reason(candidate, error))
                continue
            try:
                text = "\n".join(map(json.dumps, bodies))
                connection.request("POST", f"/v3/{path}", text, self._headers(path, candidate))
                return OpenCall(connection)
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                secure = isinstance(connection, http.client.HTTPSConnection)
                raise Unreachable([_reason(candidate, error, secure=secure)]) from error
            except CallError:  # Authentication failed, or the response is an error.
                connection.close()
                raise
        raise Unreachable(reasons)

    def _connect(self, endpoint: str, deadline: float | None) -> http.client.HTTPConnection:
        host, port, secure = self._parse_endpoint(endpoint)
        remaining = deadline - time.monotonic() if deadline is not None else None
        dial = (
            self.settings.dial_seconds
            if remaining is None
            else min(self.settings.dial_seconds, remaining)
        )
        if dial <= 0:
            raise TimeoutError("no time left")
        connection = (
            http.client.HTTPSConnection(host, port, timeout=dial, context=self._tls())
            if secure
            else http.client.HTTPConnection(host, port, timeout=dial)
        )
        connection.connect()
        connection.sock.settimeout(remaining)
        self._keep_alive(connection.sock)
        return connection

    def _keep_alive(self, sock: socket.socket) -> None:
        """Enable TCP keep-alive: streams have no deadline, so nothing else detects a dead peer."""
        idle, interval = (
            max(1, round(seconds))
            for seconds in (self.settings.keepalive_idle, self.settings.keepalive_seconds / 3)
        )
        enable_keepalive(sock, idle=idle, interval=interval)

    def _tls(self) -> ssl.SSLContext:
        if self._context is None:
            self._context = self._new_context()
        return self._context

    def _new_context(self) -> ssl.SSLContext:
        return make_context(self.settings.files, skip_verify=self.settings.skip_verify)

    def _headers(self, path: str, endpoint: str) -> dict[str, str]:
        headers = {"Content-Type": "application/json"}
        if path == "watch":
            # Without this header, a partitioned member would keep the watch open but silent.
            headers["Grpc-Metadata-hasleader"] = "true"
        if self.settings.user and path != "auth/authenticate":
            if endpoint not in self._tokens:
                self._tokens[endpoint] = self._authenticate(endpoint)
            if self._tokens[endpoint]:
                headers["Authorization"] = self._tokens[endpoint]
        return headers

    def _authenticate(self, endpoint: str) -> str:
        body = {"name": self.settings.user, "password": self.settings.password}
        timeout = self.settings.command_seconds
        try:
            with self._request("auth/authenticate", [body], endpoint, timeout) as call:
                token: str = call.read()["token"]
        except Unreachable:
            raise
        except CallError as error:
            if error.message == "etcdserver: authentication is not enabled":
                return ""
            raise AuthenticationFailed(error.message, error.status, error.code) from error
        return token


class Session:
    """Sends unary requests to one endpoint over a keep-alive connection, without retries.

    The constructor authenticates. The connection is opened on first use, and reopened after it
    breaks. A session is not thread-safe.
    """

    def __init__(self, client: Client, endpoint: str) -> None:
        self._client = client
        self._endpoint = endpoint
        self._headers = client._headers("", endpoint)
        self._connection: http.client.HTTPConnection | None = None

    def call(self, path: str, body: Mapping[str, Any]) -> Any:
        try:
            if self._connection is None or self._connection.sock is None:
                self._connection = self._client._connect(self._endpoint, None)
                self._connection.sock.settimeout(self._client.settings.command_seconds)
            self._connection.request("POST", f"/v3/{path}", json.dumps(body), self._headers)
            return OpenCall(self._connection).read()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise Unreachable([_reason(self._endpoint, error)]) from error
        except Unreachable:
            self.close()
            raise

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


class OpenCall:
    """An RPC in progress. The constructor waits for the response headers, and raises CallError
    if the server rejects the request.

    Iterating yields the stream's messages until it ends or another thread calls `abort`. An error
    message raises CallError and a broken connection raises Unreachable. A member that shuts down
    ends the stream cleanly, so the caller must check that it received everything.
    """

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self._connection = connection
        # Streams set timeouts on the socket. Keep our own reference, because `connection` drops
        # its socket when the response says that the server will close it.
        self._sock = connection.sock
        self._response = connection.getresponse()
        if self._response.status != http.client.OK:
            raise _error(self.read(), self._response.status)

    def __enter__(self) -> OpenCall:
        return self

    def __exit__(self, *_: object) -> None:
        self._response.close()
        self._connection.close()

    def read(self) -> Any:
        """Read a unary response."""
        try:
            body = self._response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable([_reason(self._connection.host, error)]) from error
        try:
            return json.loads(body)
        except ValueError as error:
            status = self._response.status
            text = body[:200].decode(errors="replace").strip() or f"HTTP status {status}"
            raise CallError(text, status) from error

    def __iter__(self) -> Iterator[Any]:
        try:
            for line in self._response:
                message = json.loads(line)
                if "error" in message:
                    raise _error(message, self._response.status)
                self._sock.settimeout(None)
                yield message["result"]
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Unreachable([_reason(self._connection.host, error)]) from error

    def abort(self) -> None:
        """End the stream from another thread."""
        with suppress(OSError):  # The stream has already ended.
            self._sock.shutdown(socket.SHUT_RDWR)


def stream_with_retry(
    client: Client,
    path: str,
    requests: Callable[[], Sequence[Mapping[str, Any]]],
    *,
    first_timeout: float | None = None,
    opened: Callable[[OpenCall], None] = lambda stream: None,
) -> Iterator[Any]:
    """Yield the messages of a streaming RPC, reopening it on the next endpoint when it breaks.

    `requests` is called for each attempt, so the caller can resume after the last message it
    received. `opened` is called with each new stream.

    Raises Unreachable if no endpoint is reachable at the start, and CallError for an error that is
    not retryable, such as permission denied.
    """
    endpoints = client.settings.endpoints
    current, failures, reached = 0, 0, False
    while True:
        try:
            with client.open(path, requests(), endpoints[current], first_timeout) as stream:
                reached = True
                opened(stream)
                for message in stream:
                    failures = 0
                    yield message
        except Unreachable:
            if not reached and failures + 1 >= len(endpoints):
                raise
        except CallError as error:
            reached = True
            if not is_retryable(error) and not client.invalidate_token(error.message):
                raise
        current = (current + 1) % len(endpoints)
        time.sleep(min(RETRY_SECONDS[0] * 2**failures, RETRY_SECONDS[1]))
        failures = min(failures + 1, 10)


def _error(body: Mapping[str, Any], status: int) -> CallError:
    """Build a CallError from the error body of a unary or streaming response."""
    inner = body.get("error")
    found: Mapping[str, Any] = inner if isinstance(inner, dict) else body
    code = found.get("code", found.get("grpc_code", UNKNOWN))
    facts = next((each.get("metadata") for each in found.get("details", [])), None)
    return CallError(found.get("message", f"HTTP status {status}"), status, code, facts)


def _reason(endpoint: str, error: Exception, *, secure: bool = False) -> str:
    if isinstance(error, socket.timeout):
        return f"{endpoint}: timed out waiting for a response"
    if isinstance(error, ssl.SSLError) or (secure and isinstance(error, ConnectionError)):
        return f"{endpoint}: {describe_error(error)}"
    if isinstance(error, OSError) and error.strerror:
        return f"{endpoint}: {error.strerror}"
    return f"{endpoint}: {error or type(error).__name__}"
