"""The blocking twins of ranges, watches, calls, leases and claims."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Generic, Self, TypeVar

from esker.client.blocking.twins import Twin, calling, passing
from esker.client.keys import Claim, Lease
from esker.client.keys.ranges import Range
from esker.client.keys.watch import Watch
from esker.client.runtime.background import Runner
from esker.client.settings import Options
from esker.client.transport.call import Call
from esker.protocol.kv import Event, KeyValue
from esker.protocol.messages import RangeResponse, WatchResponse

Request = TypeVar("Request")
Response = TypeVar("Response")


class BlockingRange(Twin[Range]):
    """A `Range` to iterate with `for`."""

    @property
    def revision(self) -> int:
        return self._inner.revision

    def __iter__(self) -> Iterator[KeyValue]:
        for page in self.pages():
            yield from page.kvs

    def pages(self) -> Iterator[RangeResponse]:
        return self._runner.iterate(self._inner.pages())


class BlockingWatch(Twin[Watch]):
    """A `Watch` to iterate with `for`, and to end with `with` or `close`.

    Without a `start_revision`, creating it waits until a member has confirmed it.
    """

    def __enter__(self) -> Self:
        self._runner.run(self._inner.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch. Any thread may do this, which ends the iteration."""
        self._runner.clean_up(self._inner.aclose)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        # The events stay with the inner watch until they are returned, so Ctrl-C loses none.
        if (event := self._inner.poll()) is None and self.wait():
            event = self._inner.poll()
        if event is None:
            raise StopIteration
        return event

    @property
    def revision(self) -> int:
        return self._inner.revision

    wait = calling(Watch.wait)
    poll = passing(Watch.poll)
    started = calling(Watch.started)
    check = passing(Watch.check)
    catch_up = calling(Watch.catch_up)

    def responses(self) -> Iterator[WatchResponse]:
        return self._runner.iterate(self._inner.responses())

    def request_progress(self) -> None:
        """Like `Watch.request_progress`. Any thread may call it."""
        self._runner.home.call_soon(self._inner.request_progress)


class BlockingCall(Twin[Call[Request, Response]], Generic[Request, Response]):
    """A `Call` to iterate with `for`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Response]:
        return iter(self.receive, None)

    def receive(self, timeout: float | None = None) -> Response | None:
        if (response := self._inner.poll()) is not None:
            return response
        self.wait(timeout)
        return self._inner.poll()

    def wait(self, timeout: float | None = None) -> None:
        self._runner.run(lambda: self._inner.wait(timeout))

    def poll(self) -> Response | None:
        return self._inner.poll()

    def send(self, request: Request) -> None:
        self._runner.home.call_soon(partial(self._inner.send, request))

    def close(self) -> None:
        """Cancel the call. Any thread may do this, which ends the iteration."""
        self._runner.home.call_soon(self._inner.close)


class BlockingLease(Twin[Lease]):
    """A `Lease` in a `with` block.

    A thread cannot be interrupted, so the block runs on if the lease is lost, and raises LeaseLost
    when it ends. Call `check` between the steps of long work.
    """

    def __init__(self, runner: Runner, inner: Lease) -> None:
        super().__init__(runner, inner)
        self.id, self.ttl = inner.id, inner.ttl

    check = passing(Lease.check)
    wait = calling(Lease.wait)


class BlockingClaim(Twin[Claim]):
    """A `Claim` in a `with` block."""

    def __init__(self, runner: Runner, inner: Claim) -> None:
        super().__init__(runner, inner)
        self.key, self.revision, self.held = inner.key, inner.revision, inner.held
        self.reads = inner.reads

    @property
    def lease(self) -> BlockingLease:
        return BlockingLease(self._runner, self._inner.lease)

    @property
    def patience(self) -> Options:
        return self._inner.patience

    check = passing(Claim.check)
    check_if_known = passing(Claim.check_if_known)
    wait = calling(Claim.wait)
    lose = passing(Claim.lose)
    fence = passing(Claim.fence)
    part = passing(Claim.part)
    release = calling(Claim.release)
