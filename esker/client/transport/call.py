"""A streaming RPC that the program reads by itself, such as a snapshot."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Generic, Self, TypeVar

from esker.client.transport.statuses import error_of_cancellation
from esker.client.transport.stream import Stream
from esker.protocol.messages import WatchResponse

Request = TypeVar("Request")
Response = TypeVar("Response")


class Call(Generic[Request, Response]):
    """A streaming call to one member, from `open`. Iterating yields its responses.

    Nothing is retried once the call is open. A `with` block closes it.
    """

    def __init__(
        self,
        stream: Stream,
        encode: Callable[[Request], bytes],
        decode: Callable[[bytes], Response],
    ) -> None:
        self._stream, self._encode, self._decode = stream, encode, decode
        self._received: deque[bytes] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Response:
        response = await self.receive()
        if response is None:
            raise StopAsyncIteration
        return response

    async def receive(self, timeout: float | None = None) -> Response | None:
        """Return the next response, or None if the stream has ended.

        Raises TimeoutError after `timeout` seconds, which leaves the call open, and Error if the
        call has failed or the server has canceled the watch.
        """
        await self.wait(timeout)
        return self.poll()

    async def wait(self, timeout: float | None = None) -> None:
        """Like `receive`, but leave the response for `poll`."""
        stream = self._stream
        if not self._received:
            if not await stream.wait(timeout):
                raise TimeoutError
            while (data := stream.take()) is not None:
                self._received.append(data)
                if not stream.messages:
                    break

    def poll(self) -> Response | None:
        """Return the next response that `wait` has found, if any. Any thread may call this."""
        if not self._received:
            return None
        response = self._decode(self._received.popleft())
        if isinstance(response, WatchResponse) and response.canceled:
            raise error_of_cancellation(response)
        return response

    def send(self, request: Request) -> None:
        """Send another request on a bidirectional stream."""
        self._stream.send(self._encode(request), end=False)

    def close(self) -> None:
        """Cancel the call, unless it has ended."""
        self._stream.close()
