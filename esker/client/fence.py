"""Makes each write in a lock's block conditional on that lock, in the same transaction.

    put(k, v)    becomes    txn(when=[lock.held], then=[put(k, v)], otherwise=[get(lock.key)])

A context variable says which blocks the caller is in. The tasks that a block starts inherit it, and
other tasks and threads that share the client do not.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from mmap import mmap
from typing import Any, NoReturn, Protocol

from msgspec.structs import replace

from esker.client import op
from esker.client.retry import is_read
from esker.protocol import rpcs
from esker.protocol.messages import RangeRequest, TxnRequest, TxnResponse
from esker.protocol.rpcs import Rpc


class Held(Protocol):
    """A `Lock`."""

    key: bytes
    revision: int

    @property
    def held(self) -> op.Condition: ...

    def _check_in_this_process(self) -> None: ...

    def _lose(self) -> NoReturn: ...


class _Block:
    """The one byte of `is_released` says whether the block has ended normally."""

    def __init__(self, lock: Held) -> None:
        self.lock = lock
        self.is_released: bytearray | mmap = bytearray(1)


_blocks: ContextVar[Mapping[tuple[object, bytes], _Block]] = ContextVar("esker.locks")
"""By client and name."""
_WRITES = (rpcs.PUT, rpcs.DELETE_RANGE, rpcs.TXN)


def _share_with_child() -> None:
    for block in _blocks.get({}).values():
        if isinstance(block.is_released, bytearray) and not block.is_released[0]:
            block.is_released = mmap(-1, 1)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_share_with_child)


@contextmanager
def fenced(client: object, name: bytes, lock: Held) -> Iterator[None]:
    """Fence the writes of this context through `client`. This hides an outer block of `name`.

    Tasks and processes that outlive the block are free only if it ends normally. Otherwise they may
    be the rest of its work, as after an error in `asyncio.gather`.
    """
    block, pid, is_normal = _Block(lock), os.getpid(), False
    outer = {key: each for key, each in _blocks.get({}).items() if not each.is_released[0]}
    try:
        _blocks.set({**outer, (client, name): block})
        yield
        is_normal = True
    except GeneratorExit:  # The block is in a generator, whose consumer has had enough.
        is_normal = True
        raise
    finally:
        if pid == os.getpid():
            block.is_released[0] = is_normal
        # Blocks need not end in reverse order, or in the context in which they began.
        blocks = {key: each for key, each in _blocks.get({}).items() if each is not block}
        if hidden := outer.get((client, name)):
            blocks.setdefault((client, name), hidden)
        _blocks.set(blocks)


def locks_for(client: object, rpc: Rpc[Any, Any], request: object) -> Sequence[Held]:
    """Return the locks that a request depends on."""
    if not _blocks.get(None) or rpc not in _WRITES or not isinstance(request, rpc.request):
        return ()
    return () if is_read(rpc, request) else locks_of(client)


def locks_of(client: object) -> list[Held]:
    """Return the locks that this context's writes through `client` depend on."""
    return [
        block.lock
        for (owner, _), block in _blocks.get({}).items()
        if owner is client and not block.is_released[0]
    ]


def check(locks: Sequence[Held]) -> None:
    """Raise LockLost if one is known to be lost, to save the attempt."""
    for lock in locks:
        lock._check_in_this_process()


def guard(request: Any, locks: Sequence[Held]) -> TxnRequest:
    body = op.txn(then=[request]) if _needs_nesting(request) else request
    claims = (RangeRequest(lock.key, keys_only=True) for lock in locks)
    fence = op.txn(when=[*(lock.held for lock in locks), *body.compare], otherwise=claims)
    return replace(fence, success=body.success)


def unwrap(request: object, locks: Sequence[Held], response: TxnResponse) -> Any:
    """Return the response that `request` would have had without `guard`. Raises LockLost."""
    if not response.succeeded:
        result = op.TxnResult.of(response)
        for position, lock in enumerate(locks):
            if [pair.create_revision for pair in result.found(position)] != [lock.revision]:
                lock._lose()
        return replace(response, responses=[])
    if _needs_nesting(request):
        return replace(response.responses[0], revision=response.revision, header=response.header)
    return response


def _needs_nesting(request: object) -> bool:
    """A transaction is extended if it can be, because nesting counts against --max-txn-ops."""
    return not isinstance(request, TxnRequest) or bool(request.failure)
