"""Sends calls to members over HTTP/JSON. All commands of eskerctl use this module.

An endpoint is the URL of a member, as the user writes it. This module tries the endpoints in turn,
and handles deadlines, TLS and tokens. The answer to a streaming call consists of many messages.
"""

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
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from esker.ctl.tls import Files, explained, make_context
from esker.raft.net.sockets import enable_keepalive

UNKNOWN, UNAVAILABLE = 2, 14
LEADERLESS = (
    "etcdserver: no leader",
    "etcdserver: leader changed",
    "etcdserver: request timed out",
    "etcdserver: server stopped",
)
DEADLINE = "context deadline exceeded"

STALE = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
"""The errors that a member returns when a token is no longer valid. The client must log in again to
get a new token.
"""

RETRY_SECONDS = (0.05, 1.0)
"""The pause before a broken stream is opened again: the first pause and the longest pause. The
pauses grow up to 1 s, because the members need about 1 s to elect a new leader.
"""


class CallError(Exception):
    """Raised when the answer to a call is an error. `message` is the server's text. `facts` are
    those that esker adds to some errors.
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
    """Raised when no endpoint has answered in time. The cluster may still have executed a write."""

    def __init__(self, reasons: Sequence[str]) -> None:
        super().__init__(f"{DEADLINE} ({'; '.join(reasons)})", 0, 4)


def passes(error: CallError) -> bool:
    """Return whether the call is worth repeating, because no endpoint has answered or the member
    had no leader.

    Errors of locks and elections always have the code UNKNOWN, so this function compares their
    text.
    """
    return (
        isinstance(error, Unreachable)
        or error.code == UNAVAILABLE
        or error.message.startswith(LEADERLESS)
    )


class AuthenticationFailed(CallError):
    """Raised when the user name or the password is wrong."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings that are needed to reach the cluster. If `command_seconds` is None, a call
    has no deadline.
    """

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    command_seconds: float | None = 5.0
    dial_seconds: float = 2.0
    keepalive_idle: float = 2.0
    keepalive_seconds: float = 6.0
    files: Files = field(default_factory=Files)
    skip_verify: bool = False
    secure: bool = False
    """Whether endpoints without `http://` or `https://` use TLS, even if there are no files."""
    user: str = ""
    password: str = field(default="", repr=False)


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def unb64(text: str) -> bytes:
    return base64.b64decode(text)


class Address(NamedTuple):
    """The host and the port of an endpoint, and the headers that each request to it needs."""

    host: str
    port: int
    tls: ssl.SSLContext | None
    headers: dict[str, str]


class Client:
    """Sends each call to the first endpoint that can be reached, in the given order. Raises
    CallError if the call fails.

    The constructor raises BadFile if the files for TLS cannot be used.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._context = self._new_context() if any(settings.files) else None
        self._tokens: dict[str, str] = {}

    def changed(self, **changes: Any) -> Client:
        """Return a copy of this client with other settings. Both clients share their tokens."""
        other = Client(replace(self.settings, **changes))
        other._tokens = self._tokens
        return other

    def call(self, path: str, body: Mapping[str, Any], endpoint: str | None = None) -> Any:
        """Send a call and return the answer. Without `endpoint`, the call goes to the first
        endpoint that can be reached.
        """
        with self.open(path, [body], endpoint, self.settings.command_seconds) as call:
            return call.answer()

    def forgets(self, message: str) -> bool:
        """Return whether an error is about the token. If so, delete the token, so that a second
        attempt logs in again.
        """
        if not self._tokens or not any(text in message for text in STALE):
            return False
        self._tokens.clear()
        return True

    def stream(
        self, path: str, body: Mapping[str, Any], endpoint: str | None = None
    ) -> Iterator[Any]:
        """Yield the messages of a streaming call."""
        with self.open(path, [body], endpoint, self.settings.command_seconds) as messages:
            yield from messages

    def open(
        self,
        path: str,
        bodies: Sequence[Mapping[str, Any]],
        endpoint: str | None,
        first_seconds: float | None,
    ) -> OpenCall:
        """Start a call. `bodies` has all its requests, because a member reads no further request
        after it has begun to answer. If the token is no longer valid, log in again.

        The first message must arrive within `first_seconds`. Later messages have no time limit.
        """
        try:
            return self._request(path, bodies, endpoint, first_seconds)
        except CallError as error:
            if not self.forgets(error.message):
                raise
        return self._request(path, bodies, endpoint, first_seconds)

    def page(self, path: str, endpoint: str) -> bytes:
        """Return the body of the answer to a plain GET request, for example for /metrics."""
        limit = self.settings.command_seconds
        deadline = time.monotonic() + limit if limit is not None else None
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

    def address(self, endpoint: str) -> Address:
        """Return the address and the headers of an endpoint, for code that sends its own
        requests.
        """
        host, port, secure = self._place(endpoint)
        headers = self._headers("kv/put", endpoint)
        return Address(host, port, self._tls() if secure else None, headers)

    def _place(self, endpoint: str) -> tuple[str, int, bool]:
        """Return the host, the port, and whether the endpoint uses TLS."""
        parts = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}")
        wanted = self.settings.secure or any(self.settings.files)
        secure = parts.scheme == "https" or (not parts.scheme and wanted)
        return parts.hostname or "127.0.0.1", parts.port or 2379, secure

    def _request(
        self,
        path: str,
        bodies: Sequence[Mapping[str, Any]],
        endpoint: str | None,
        limit: float | None,
    ) -> OpenCall:
        """Send one request. If an endpoint cannot be reached, try the next endpoint. If an
        endpoint may have received the request, try no other, because the request might be
        executed twice.
        """
        deadline = time.monotonic() + limit if limit is not None else None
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
            except CallError:  # The login has failed, or the answer is an error.
                connection.close()
                raise
        raise Unreachable(reasons)

    def _connect(self, endpoint: str, deadline: float | None) -> http.client.HTTPConnection:
        host, port, secure = self._place(endpoint)
        left = deadline - time.monotonic() if deadline is not None else None
        dial = self.settings.dial_seconds if left is None else min(self.settings.dial_seconds, left)
        if dial <= 0:
            raise TimeoutError("no time left")
        connection = (
            http.client.HTTPSConnection(host, port, timeout=dial, context=self._tls())
            if secure
            else http.client.HTTPConnection(host, port, timeout=dial)
        )
        connection.connect()
        connection.sock.settimeout(left)
        self._keep_alive(connection.sock)
        return connection

    def _keep_alive(self, sock: socket.socket) -> None:
        """Let the operating system detect a server that has disappeared, by TCP keep-alive.
        Streams have no deadline that would end them.
        """
        idle, wait = (
            max(1, round(seconds))
            for seconds in (self.settings.keepalive_idle, self.settings.keepalive_seconds / 3)
        )
        enable_keepalive(sock, idle=idle, interval=wait)

    def _tls(self) -> ssl.SSLContext:
        if self._context is None:
            self._context = self._new_context()
        return self._context

    def _new_context(self) -> ssl.SSLContext:
        return make_context(self.settings.files, skip_verify=self.settings.skip_verify)

    def _headers(self, path: str, endpoint: str) -> dict[str, str]:
        headers = {"Content-Type": "application/json"}
        if path == "watch":
            # Without this header, a member that has lost the other members would keep the watch
            # open without any events.
            headers["Grpc-Metadata-hasleader"] = "true"
        if self.settings.user and path != "auth/authenticate":
            if endpoint not in self._tokens:
                self._tokens[endpoint] = self._authenticated(endpoint)
            if self._tokens[endpoint]:
                headers["Authorization"] = self._tokens[endpoint]
        return headers

    def _authenticated(self, endpoint: str) -> str:
        body = {"name": self.settings.user, "password": self.settings.password}
        limit = self.settings.command_seconds
        try:
            with self._request("auth/authenticate", [body], endpoint, limit) as call:
                token: str = call.answer()["token"]
        except Unreachable:
            raise
        except CallError as error:
            if error.message == "etcdserver: authentication is not enabled":
                return ""
            raise AuthenticationFailed(error.message, error.status, error.code) from error
        return token


class OpenCall:
    """A call whose answer has begun. The constructor waits for this, and raises CallError if the
    server refuses the call.

    Iterating yields the messages of a stream. Another thread may call `cut` to end the iteration.
    The iteration raises CallError for a message with an error, and Unreachable if the connection
    breaks. When a member stops, the iteration ends without an error. So the caller must check
    whether it has got all messages.
    """

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self._connection = connection
        # A stream needs the socket for its time-outs. Keep a reference: `connection` forgets its
        # socket when the server closes the connection after the answer.
        self._sock = connection.sock
        self._response = connection.getresponse()
        if self._response.status != http.client.OK:
            raise _error(self.answer(), self._response.status)

    def __enter__(self) -> OpenCall:
        return self

    def __exit__(self, *_: object) -> None:
        self._response.close()
        self._connection.close()

    def answer(self) -> Any:
        """Read the whole answer, which is a single message."""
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

    def cut(self) -> None:
        """End the stream from another thread."""
        with suppress(OSError):  # The stream has already ended by itself.
            self._sock.shutdown(socket.SHUT_RDWR)


def lasting(
    client: Client,
    path: str,
    requests: Callable[[], Sequence[Mapping[str, Any]]],
    *,
    first_seconds: float | None = None,
    opened: Callable[[OpenCall], None] = lambda stream: None,
) -> Iterator[Any]:
    """Yield the messages of a streaming call. If the stream breaks, open it again at the next
    endpoint.

    `requests` returns the requests to send, and is called for each attempt. So the caller can ask
    for the messages that follow the last message it received. `opened` gets each new stream.

    Raises Unreachable if no endpoint can be reached at the start, and CallError if a member refuses
    the call for a reason that will not pass, for example a missing permission.
    """
    endpoints = client.settings.endpoints
    turn, failures, reached = 0, 0, False
    while True:
        try:
            with client.open(path, requests(), endpoints[turn], first_seconds) as stream:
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
            if not passes(error) and not client.forgets(error.message):
                raise
        turn = (turn + 1) % len(endpoints)
        time.sleep(min(RETRY_SECONDS[0] * 2**failures, RETRY_SECONDS[1]))
        failures = min(failures + 1, 10)


def _error(body: Mapping[str, Any], status: int) -> CallError:
    """Make a CallError from the error answer of a plain call or of a stream."""
    inner = body.get("error")
    found: Mapping[str, Any] = inner if isinstance(inner, dict) else body
    code = found.get("code", found.get("grpc_code", UNKNOWN))
    facts = next((each.get("metadata") for each in found.get("details", [])), None)
    return CallError(found.get("message", f"HTTP status {status}"), status, code, facts)


def _reason(endpoint: str, error: Exception, *, secure: bool = False) -> str:
    if isinstance(error, socket.timeout):
        return f"{endpoint}: no answer in time"
    if isinstance(error, ssl.SSLError) or (secure and isinstance(error, ConnectionError)):
        return f"{endpoint}: {explained(error)}"
    if isinstance(error, OSError) and error.strerror:
        return f"{endpoint}: {error.strerror}"
    return f"{endpoint}: {error or type(error).__name__}"
