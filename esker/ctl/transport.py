"""Blocking gRPC calls on top of grpclib, which is asynchronous.

All connections live on one event loop in a daemon thread, and callers wait on queues. Any thread
can therefore make calls, Ctrl-C never interrupts the loop, and the server's pings are answered
while the caller is busy.
"""

from __future__ import annotations

import asyncio
import signal
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import h2.exceptions
from google.protobuf.message import DecodeError
from grpclib.client import Channel, Handler
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import CodecBase, StatusDetailsCodecBase
from grpclib.exceptions import GRPCError, StreamTerminatedError
from grpclib.protocol import H2Protocol
from hyperframe.frame import GoAwayFrame

from esker.ctl.errors import (
    INVALID_ARGUMENT,
    RESOURCE_EXHAUSTED,
    UNIMPLEMENTED,
    WAITING,
    CallError,
    Unreachable,
)
from esker.ctl.protobuf import encode, to_dict
from esker.ctl.rpcs import RPCS
from esker.ctl.tls import describe_failure
from esker.node.api.status import ERROR_INFO
from esker.node.codec.descriptors import protobuf_class
from esker.node.codec.error_details import RpcErrorInfo, RpcStatus

READ_AHEAD = 16
"""Messages that may wait for the caller. Beyond that, flow control slows the server down."""

_BROKEN = (StreamTerminatedError, h2.exceptions.ProtocolError, OSError, AssertionError)
"""What grpclib raises for a broken call. It reports a truncated message with an assertion."""

_WAKE_SECONDS = 0.5

Item = TypeVar("Item")

_starting = threading.Lock()


@cache
def _start_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()

    def run() -> None:
        # A signal that is delivered to this thread would not wake the waiting main thread.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM))
        loop.run_forever()

    threading.Thread(target=run, name="grpc", daemon=True).start()
    return loop


def _loop() -> asyncio.AbstractEventLoop:
    with _starting:
        return _start_loop()


def take(queue: SimpleQueue[Item], timeout: float | None) -> Item:
    """Like `queue.get`, but an endless wait wakes up now and then. Python would not notice a Ctrl-C
    that arrives just before it blocks.
    """
    while timeout is None:
        with suppress(Empty):
            return queue.get(timeout=_WAKE_SECONDS)
    return queue.get(timeout=timeout)


class _Bytes(CodecBase):
    """Leaves encoding and decoding to the calling thread."""

    __content_subtype__ = "proto"

    def encode(self, message: bytes, message_type: Any) -> bytes:
        return message

    def decode(self, data: bytes, message_type: Any) -> bytes:
        return data


class _Facts(StatusDetailsCodecBase):
    """Extracts the metadata of a google.rpc.ErrorInfo from an error's details."""

    def encode(self, status: Status, message: str | None, details: Any) -> bytes:
        raise NotImplementedError("only servers send a status")

    def decode(self, status: Status, message: str | None, data: bytes) -> dict[str, str]:
        return {
            entry.key.decode(errors="replace"): entry.value.decode(errors="replace")
            for detail in protobuf_class(RpcStatus).FromString(data).details
            if detail.type_url == ERROR_INFO.encode()
            for entry in protobuf_class(RpcErrorInfo).FromString(detail.value).metadata
        }


class _Protocol(H2Protocol):
    """Records what grpclib discards: why the connection ended, and whether the server spoke."""

    error: BaseException | None = None
    greeting = b""
    socket: Any = None

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.has_spoken = asyncio.Event()

    @property
    def is_http2(self) -> bool:
        return self.greeting[3:4] == b"\4"  # Such a server starts with a SETTINGS frame.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.socket = transport.get_extra_info("socket")
        # A server that shuts down sends GOAWAY and then finishes the calls in progress. h2 would
        # drop their responses, and leave the outcome of a write unknown.
        handlers = getattr(self.connection._connection, "_frame_dispatch_table", {})
        handlers[GoAwayFrame] = lambda frame: ([], [])

    def data_received(self, data: bytes) -> None:
        if not self.greeting:
            self.greeting = data[:16]
            self.has_spoken.set()
            if data.startswith(b"HTTP/"):  # h2 would take this for the length of a huge frame.
                self.processor.close()
                return
        super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self.error = exc
        self.has_spoken.set()
        super().connection_lost(exc)


class _Channel(Channel):
    """A channel that connects only once, because a reconnect would have no dial timeout."""

    protocol: _Protocol | None = None

    def _protocol_factory(self) -> H2Protocol:
        self.protocol = _Protocol(Handler(), self._config, self._h2_config)
        return self.protocol

    async def _create_connection(self) -> H2Protocol:
        if self.protocol is not None:
            raise StreamTerminatedError("Connection lost")
        return await super()._create_connection()


class Connection:
    """A connection to `address`. The constructor raises OSError if it cannot connect within
    `timeout` seconds, and Unreachable if the server does not speak gRPC. No request has been sent
    by then, so another endpoint can be tried. It passes the connected socket to `configure`.

    `endpoint` names the server in errors. `limits` has the largest request and response of its
    calls, in bytes; 0 means no limit.
    """

    def __init__(
        self,
        endpoint: str,
        address: tuple[str, int],
        context: ssl.SSLContext | None,
        timeout: float,
        configure: Callable[[Any], None],
        *,
        limits: tuple[int, int],
    ) -> None:
        async def connect() -> _Channel:
            channel = _Channel(*address, ssl=context, codec=_Bytes(), status_details_codec=_Facts())
            try:
                async with asyncio.timeout(timeout):
                    await channel.__connect__()
                    assert channel.protocol is not None
                    await channel.protocol.has_spoken.wait()
            except OSError:
                channel.close()
                raise
            if not channel.protocol.connection.is_closing():
                configure(channel.protocol.socket)
            return channel

        self.endpoint = endpoint
        self.send_max, self.receive_max = limits
        self._secure = context is not None
        self.channel = asyncio.run_coroutine_threadsafe(connect(), _loop()).result()
        if self.channel.protocol is not None and not self.channel.protocol.is_http2:
            self.close()
            raise self.failure(ConnectionError())

    def close(self) -> None:
        _loop().call_soon_threadsafe(self.channel.close)

    def failure(self, error: BaseException) -> Unreachable:
        """Explain why a call on this connection broke."""
        protocol = self.channel.protocol
        assert protocol is not None
        if protocol.greeting.startswith(b"HTTP/1.1 503"):
            reason = WAITING
        elif protocol.greeting.startswith(b"HTTP/"):
            reason = "the server speaks HTTP/1 here, not gRPC (try https:// or its gRPC port)"
        elif protocol.is_http2:
            reason = describe_failure(protocol.error) if protocol.error else str(error).lower()
        elif self._secure:
            reason = describe_failure(protocol.error or ConnectionError(), secure=True)
        else:
            reason = "the server closed the connection (if it uses TLS, try https://)"
        return Unreachable([f"{self.endpoint}: {reason}"])


def _check_size(what: str, message: bytes, limit: int, flag: str) -> None:
    if 0 < limit < len(message):
        text = f"the {what} is larger than {flag} ({len(message)} vs. {limit})"
        raise CallError(text, RESOURCE_EXHAUSTED)


class OpenCall:
    """An RPC in progress. `wait` must be called first.

    Iterating yields the stream's messages until it ends or another thread calls `abort`. An error
    status raises CallError and a broken connection raises Unreachable. A member that shuts down
    may end the stream cleanly, so the caller must check that it received everything.

    Leaving a `with` block closes the connection.
    """

    def __init__(
        self,
        connection: Connection,
        path: str,
        bodies: Sequence[Mapping[str, Any]],
        metadata: Mapping[str, str],
    ) -> None:
        if path not in RPCS:
            raise CallError(f"unknown method {path}", UNIMPLEMENTED)
        self._connection, self._rpc = connection, RPCS[path]
        try:
            requests = [encode(self._rpc.request, body) for body in bodies]
        except ValueError as error:
            raise CallError(str(error), INVALID_ARGUMENT) from error
        for request in requests:
            _check_size("request", request, connection.send_max, "--max-request-bytes")
        self._received: SimpleQueue[bytes | Exception | None] = SimpleQueue()
        self._room = asyncio.Semaphore(READ_AHEAD)
        self._first: bytes | None = None
        self._task = asyncio.run_coroutine_threadsafe(self._run(requests, metadata), _loop())

    async def _run(self, requests: Sequence[bytes], metadata: Mapping[str, str]) -> None:
        try:
            # On the wire, a unary call is a stream with one message in each direction.
            async with self._connection.channel.request(
                self._rpc.grpc_path, Cardinality.STREAM_STREAM, bytes, bytes, metadata=metadata
            ) as stream:
                for number, request in enumerate(requests, 1):
                    await stream.send_message(request, end=number == len(requests))
                while (message := await stream.recv_message()) is not None:
                    self._received.put(message)
                    await self._room.acquire()
                await stream.recv_trailing_metadata()
        except Exception as error:  # `_next` raises it in the caller's thread.
            self._received.put(error)
        else:
            self._received.put(None)

    def _next(self, timeout: float | None) -> bytes | None:
        try:
            return self._unwrap(take(self._received, timeout))
        except Empty:
            reason = describe_failure(TimeoutError())
            raise Unreachable([f"{self._connection.endpoint}: {reason}"]) from None

    def _unwrap(self, item: bytes | Exception | None) -> bytes | None:
        if isinstance(item, GRPCError):
            text = item.message or item.status.name.lower()
            raise CallError(text, item.status.value, item.details) from item
        if isinstance(item, _BROKEN):
            raise self._connection.failure(item) from item
        if isinstance(item, Exception):
            raise CallError(f"invalid response: {item}") from item
        return item

    def wait(self, timeout: float | None) -> None:
        """Wait for the first message. Raises CallError if the server rejects the request."""
        self._first = self._next(timeout)

    def __enter__(self) -> OpenCall:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()
        self._connection.close()

    def read(self) -> Any:
        """Return a unary response."""
        for message in self:
            return message
        raise Unreachable([f"{self._connection.endpoint}: the call ended without a response"])

    def __iter__(self) -> Iterator[Any]:
        return (to_dict(self._rpc.response, message) for message in self.protobuf_messages())

    def protobuf_messages(self) -> Iterator[Any]:
        """Yield the messages as protobuf objects, which spares bulk data the trip via base64."""
        data, self._first = self._first, None
        while data is not None:
            yield self._parse(data)
            data = self._next(None)

    def poll(self, timeout: float) -> Any:
        """Return the next protobuf message of an endless stream, or None after `timeout` seconds.

        Raises Unreachable if the stream ends.
        """
        data, self._first = self._first, None
        try:
            data = self._unwrap(self._received.get(timeout=timeout)) if data is None else data
        except Empty:
            return None
        if data is None:
            raise Unreachable([f"{self._connection.endpoint}: the stream ended"])
        return self._parse(data)

    def _parse(self, data: bytes) -> Any:
        _check_size("response", data, self._connection.receive_max, "--max-recv-bytes")
        _loop().call_soon_threadsafe(self._room.release)
        try:
            return protobuf_class(self._rpc.response).FromString(data)
        except DecodeError as error:
            raise CallError(f"invalid response: {error}") from error

    def abort(self) -> None:
        """End the stream. Thread-safe."""
        self._task.cancel()
        self._received.put(None)
