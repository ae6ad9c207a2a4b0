"""`KeyClient` for code without asyncio."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Concatenate, ParamSpec, Self, TypeVar, Unpack

from esker.client.blocking.keys import (
    BlockingCall,
    BlockingClaim,
    BlockingLease,
    BlockingRange,
    BlockingWatch,
)
from esker.client.blocking.twins import Twin, calling, holding, wrapping
from esker.client.keys import KeyClient
from esker.client.keys.watch import Watch
from esker.client.runtime.background import Runner
from esker.client.settings import Options, Settings
from esker.protocol.rpcs import Rpc

P = ParamSpec("P")
Inner_co = TypeVar("Inner_co", bound=KeyClient, covariant=True)
Request = TypeVar("Request")
Response = TypeVar("Response")


def _watching(
    method: Callable[Concatenate[KeyClient, P], Watch],
) -> Callable[Concatenate[Twin[KeyClient], P], BlockingWatch]:
    @wraps(method)
    def twin(self: Twin[KeyClient], /, *args: P.args, **kwargs: P.kwargs) -> BlockingWatch:
        async def start() -> Watch:
            watch = method(self._inner, *args, **kwargs)
            await watch.started()
            return watch

        return BlockingWatch(self._runner, self._runner.run(start))

    return twin


class BlockingKeyClient(Twin[Inner_co]):
    """The part of `BlockingClient` that needs no recipe, and so is quick to import."""

    def __init__(self, client: Inner_co, runner: Runner | None = None) -> None:
        super().__init__(runner or Runner(), client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._runner.clean_up(self._inner.close)

    @property
    def settings(self) -> Settings:
        return self._inner.settings

    @property
    def endpoints(self) -> Sequence[str]:
        return self._inner.endpoints

    @property
    def is_closed(self) -> bool:
        return self._inner.is_closed

    def with_options(self, **options: Unpack[Options]) -> Self:
        return type(self)(self._inner.with_options(**options), self._runner)

    def at(self, endpoint: str) -> Self:
        return type(self)(self._inner.at(endpoint), self._runner)

    def hurried(self, seconds: float) -> Self:
        return type(self)(self._inner.hurried(seconds), self._runner)

    def fenced_by(self, *claims: BlockingClaim) -> Self:
        return type(self)(self._inner.fenced_by(*map(Twin.original, claims)), self._runner)

    @property
    def fences(self) -> Sequence[BlockingClaim]:
        return [BlockingClaim(self._runner, claim) for claim in self._inner.fences]

    def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request | None = None,
        *,
        idempotent: bool = False,
    ) -> Response:
        return self._runner.run(lambda: self._inner.call(rpc, request, idempotent=idempotent))

    def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> BlockingCall[Request, Response]:
        return BlockingCall(self._runner, self._runner.run(lambda: self._inner.open(rpc, request)))

    get = calling(KeyClient.get)
    count = calling(KeyClient.count)
    delete = calling(KeyClient.delete)
    txn = calling(KeyClient.txn)
    txn_once = calling(KeyClient.txn_once)
    compact = calling(KeyClient.compact)
    range = wrapping(KeyClient.range, BlockingRange)
    scan = wrapping(KeyClient.scan, BlockingRange)
    watch = _watching(KeyClient.watch)
    lease = holding(KeyClient.lease, BlockingLease)
    claim = holding(KeyClient.claim, BlockingClaim)
