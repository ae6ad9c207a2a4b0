"""eskerctl's gRPC client: endpoint failover, deadlines, TLS, auth tokens and streams.

An RPC is named by its path in the JSON API, such as `kv/put`, and its messages are dicts in the
shape of that API. A client is thread-safe.
"""

from __future__ import annotations

import base64
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from esker.ctl.errors import UNAVAILABLE
from esker.ctl.errors import AuthenticationFailed as AuthenticationFailed  # noqa: PLC0414
from esker.ctl.errors import CallError as CallError  # noqa: PLC0414
from esker.ctl.errors import Unreachable as Unreachable  # noqa: PLC0414
from esker.ctl.tls import Files, describe_failure, make_context
from esker.node.net.tls_trust import presented_expiry
from esker.raft.net.sockets import enable_keepalive

if TYPE_CHECKING:
    # Imported lazily below: commands that work on files need no gRPC.
    from esker.ctl.transport import Connection, OpenCall

LEADERLESS_ERRORS = (
    "etcdserver: no leader",
    "etcdserver: leader changed",
    "etcdserver: request timed out",
    "etcdserver: server stopped",
)

STALE_TOKEN_ERRORS = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
"""Errors that mean the token is no longer valid and the client must authenticate again."""

RETRY_SECONDS = (0.05, 1.0)
"""Initial and maximum backoff before reopening a stream. An election takes about 1 s."""


def is_retryable(error: CallError) -> bool:
    """Return whether the error is transient: no endpoint responded, or there was no leader.

    Lock and election errors always have code UNKNOWN, so they are matched by message.
    """
    return (
        isinstance(error, Unreachable)
        or error.code == UNAVAILABLE
        or error.message.startswith(LEADERLESS_ERRORS)
    )


class Limits(NamedTuple):
    """The largest encoded request and response, in bytes. 0 means no limit."""

    send: int = 0
    receive: int = 0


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
    token: str = field(default="", repr=False)
    """Sent as it is, instead of authenticating as `user`."""
    limits: Limits = field(default_factory=Limits)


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

        `bodies` holds all of the call's requests. The first response must arrive within
        `first_timeout`; later ones have no deadline.
        """
        try:
            return self._request(path, bodies, endpoint, first_timeout)
        except CallError as error:
            if not self.invalidate_token(error.message):
                raise
        return self._request(path, bodies, endpoint, first_timeout)

    def get_page(self, path: str, endpoint: str) -> bytes:
        """GET a page such as /metrics over HTTP/1.1, and return its body.

        etcd with `--listen-client-http-urls` has no pages on its gRPC port.
        """
        import http.client

        host, port, secure = self._parse_endpoint(endpoint)
        timeout = self.settings.command_seconds
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
        if secure:
            context = self._new_context("http/1.1")
            connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=context)
        try:
            with closing(connection):
                connection.request("GET", path)
                response = connection.getresponse()
                if response.status != http.client.OK:
                    raise CallError(f"HTTP status {response.status}")
                return response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable([f"{endpoint}: {describe_failure(error)}"]) from error

    def certificate_expiry(self, endpoint: str) -> float | None:
        """Return when the certificate at `endpoint` expires (Unix seconds), or None without TLS.

        The certificate is not verified, so that an expired one can be read. Nothing is sent after
        the handshake.
        """
        host, port, secure = self._parse_endpoint(endpoint)
        if not secure:
            return None
        context = make_context(self.settings.files, skip_verify=True)
        try:
            with (
                socket.create_connection((host, port), self.settings.dial_seconds) as plain,
                context.wrap_socket(
                    plain, server_hostname=host, do_handshake_on_connect=False
                ) as tls,
            ):
                try:
                    tls.do_handshake()
                except OSError:
                    # A peer port rejects our certificate, but only after it has shown its own.
                    if presented_expiry(tls) is None:
                        raise
                return presented_expiry(tls)
        except (OSError, UnicodeError) as error:
            raise Unreachable([f"{endpoint}: {describe_failure(error)}"]) from error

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
        from esker.ctl.transport import OpenCall

        deadline = time.monotonic() + timeout if timeout is not None else None
        reasons: list[str] = []
        for candidate in [endpoint] if endpoint else self.settings.endpoints:
            try:
                connection = self._connect(candidate, deadline)
            except Unreachable as error:
                reasons += error.reasons
                continue
            with ExitStack() as on_failure:
                on_failure.callback(connection.close)
                call = OpenCall(connection, path, bodies, self._metadata(path, candidate))
                on_failure.callback(call.abort)
                call.wait(None if deadline is None else max(0, deadline - time.monotonic()))
                on_failure.pop_all()
                return call
        raise Unreachable(reasons)

    def _connect(self, endpoint: str, deadline: float | None) -> Connection:
        from esker.ctl.transport import Connection

        host, port, secure = self._parse_endpoint(endpoint)
        context, dial = self._tls() if secure else None, self.settings.dial_seconds
        if deadline is not None:
            dial = min(dial, deadline - time.monotonic())
        try:
            return Connection(
                endpoint, (host, port), context, dial, self._keep_alive, limits=self.settings.limits
            )
        except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name.
            raise Unreachable([f"{endpoint}: {describe_failure(error)}"]) from error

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

    def _new_context(self, protocol: str = "h2") -> ssl.SSLContext:
        context = make_context(self.settings.files, skip_verify=self.settings.skip_verify)
        context.set_alpn_protocols([protocol])
        return context

    def _metadata(self, path: str, endpoint: str) -> dict[str, str]:
        metadata = {}
        if path == "watch":
            # Without this, a partitioned member would keep the watch open but silent.
            metadata["hasleader"] = "true"
        if self.settings.token:
            metadata["token"] = self.settings.token
        elif self.settings.user and path != "auth/authenticate":
            token = self._tokens.get(endpoint)
            if token is None:
                token = self._tokens[endpoint] = self._authenticate(endpoint)
            if token:
                metadata["token"] = token
        return metadata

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
            raise AuthenticationFailed(error.message, error.code) from error
        return token


class Session:
    """Sends unary requests to one endpoint over one connection, without retries.

    The constructor authenticates. The connection is opened on first use, and reopened after it
    breaks. A session is not thread-safe.
    """

    def __init__(self, client: Client, endpoint: str) -> None:
        self._client = client
        self._endpoint = endpoint
        self._metadata = client._metadata("", endpoint)
        self._connection: Connection | None = None

    def call(self, path: str, body: Mapping[str, Any]) -> Any:
        from esker.ctl.transport import OpenCall

        if self._connection is None:
            self._connection = self._client._connect(self._endpoint, None)
        call = OpenCall(self._connection, path, [body], self._metadata)
        try:
            call.wait(self._client.settings.command_seconds)
        except Unreachable:
            self.close()
            raise
        return call.read()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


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
