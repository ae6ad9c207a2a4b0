"""Makes each write in a block conditional on that block's claim, in the same transaction.

    put(k, v)    becomes    txn(when=[claim.held], then=[put(k, v)], otherwise=[get(claim.key)])

A context variable says which blocks the caller is in. The tasks that a block starts inherit it, and
other tasks and threads that share the client do not.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from mmap import PAGESIZE, mmap
from os import getpid
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import LeaseLost
from esker.client.runtime.forks import PerProcess
from esker.client.transport.channel import Channel
from esker.client.transport.pool import Pool
from esker.protocol import rpcs
from esker.protocol.messages import RangeRequest, TxnRequest, TxnResponse

WRITES = (rpcs.PUT, rpcs.DELETE_RANGE, rpcs.TXN)
"""The RPCs that can be fenced."""
Mark = tuple[bytes, int]
"""A key, and the revision that must have created it, or 0 if it must not exist."""


class Held(Protocol):
    """A `Claim`."""

    marks: tuple[Mark, ...]

    def check_if_known(self) -> None: ...

    def lose(self, reason: str) -> LeaseLost: ...


class _SharedFlags:
    """Hands out bytes of memory that the children of later forks share with this process."""

    def __init__(self) -> None:
        self.pid = getpid()
        self._unused: Iterator[memoryview] = iter(())

    def take(self) -> memoryview:
        while (flag := next(self._unused, None)) is None:
            page = memoryview(mmap(-1, PAGESIZE))
            self._unused = map(
                page.__getitem__, map(slice, range(PAGESIZE), range(1, PAGESIZE + 1))
            )
        return flag


class Block:
    """Fences the writes of this context through `pool`. This hides an outer block of `name`.

    Tasks and processes that outlive the block are free only if it ends normally. Otherwise they may
    be the rest of its work, as after an error in `asyncio.gather`. The one byte of `is_released`
    says whether it has ended normally.
    """

    __slots__ = ("_inner", "_key", "_outer", "_pid", "claim", "is_released")

    def __init__(self, pool: Pool, name: bytes, claim: Held) -> None:
        self._key, self.claim = (pool, name), claim

    def __enter__(self) -> None:
        flags, outer = _flags.get(), current()
        self.is_released, self._pid = flags.take(), flags.pid
        if outer:
            outer = {key: each for key, each in outer.items() if not each.is_released[0]}
        self._outer = outer
        self._inner: Blocks | None = {**outer, self._key: self}
        _blocks.set(self._inner)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        is_normal = kind is GeneratorExit  # The block is in a generator that was closed early.
        try:
            if kind is None:
                self.claim.check_if_known()
                is_normal = True
        finally:
            if self._pid == getpid():
                self.is_released[0] = is_normal
            _blocks.set(self._outer if current() is self._inner else self._others())
            self._inner, self._outer = None, {}  # These would form a cycle, and a growing chain.

    def _others(self) -> Blocks:
        """Blocks need not end in reverse order, or in the context in which they began."""
        blocks = {key: each for key, each in current().items() if each is not self}
        if hidden := self._outer.get(self._key):
            blocks.setdefault(self._key, hidden)
        return blocks


Blocks = Mapping[tuple[Pool, bytes], Block]
"""By client and name."""

_blocks: ContextVar[Blocks] = ContextVar("esker.fences", default=MappingProxyType({}))
current = _blocks.get
_flags = PerProcess(_SharedFlags)


@contextmanager
def joined(blocks: Blocks) -> Iterator[None]:
    """Also enter the blocks that another context is in. The blocking client's threads do this."""
    with ExitStack() as stack:
        for (pool, name), block in blocks.items():
            if current().get((pool, name)) is not block:
                stack.enter_context(Block(pool, name, block.claim))
        yield


def claims_of(pool: Pool) -> list[Held]:
    """Return the claims that this context's writes through `pool` depend on."""
    return [
        block.claim
        for (owner, _), block in current().items()
        if owner is pool and not block.is_released[0]
    ]


async def call(
    channel: Channel, claims: Sequence[Held], request: op.Operation, *, idempotent: bool = False
) -> Any:
    """Execute `request` only if all `claims` are held, and return its response."""
    # A transaction is extended if it can be, because nesting counts against --max-txn-ops.
    body = request if isinstance(request, TxnRequest) else op.txn(then=[request])
    if not claims:
        assert body is request, request
        return await channel.call(rpcs.TXN, body, idempotent=idempotent)
    if body.failure:
        body = op.txn(then=[body])
    marks = {mark: claim for claim in claims for mark in claim.marks}
    fence = op.txn(
        when=[*(op.create_revision(key) == revision for key, revision in marks), *body.compare],
        otherwise=(RangeRequest(key, keys_only=True) for key, _ in marks),
    )
    response = await channel.call(
        rpcs.TXN,
        replace(fence, success=body.success),
        idempotent=idempotent,
        precondition=_AllHeld(claims, marks),
    )
    if not response.succeeded:
        return replace(response, responses=[])  # It was the caller's own condition.
    if body is request:
        return response
    return replace(response.responses[0], revision=response.revision, header=response.header)


class _AllHeld(NamedTuple):
    claims: Sequence[Held]
    marks: Mapping[Mark, Held]

    def before_attempt(self) -> None:
        for claim in self.claims:
            claim.check_if_known()

    def after_response(self, response: TxnResponse) -> None:
        if not response.succeeded:
            result = op.TxnResult.of(response)
            for position, ((key, revision), claim) in enumerate(self.marks.items()):
                if sum(pair.create_revision for pair in result.found(position)) != revision:
                    raise claim.lose(f"the key {key!r} was {'deleted' if revision else 'created'}")
