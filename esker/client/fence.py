"""Makes each write in a lock's block conditional on that lock, in the same transaction.

    put(k, v)    becomes    txn(when=[lock.held], then=[put(k, v)], otherwise=[get(lock.key)])

A context variable says which blocks the caller is in. The tasks that a block starts inherit it, and
other tasks and threads that share the client do not.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NoReturn, Protocol

from msgspec.structs import replace

from esker.client import op
from esker.client.retry import is_read
from esker.node.api import rpcs
from esker.node.api.messages import RangeRequest, TxnRequest, TxnResponse
from esker.node.api.rpcs import Rpc


class Held(Protocol):
    """A `Lock`."""

    key: bytes
    revision: int

    @property
    def held(self) -> op.Condition: ...

    def _check_in_this_process(self) -> None: ...

    def _lose(self) -> NoReturn: ...


_blocks: ContextVar[Mapping[tuple[object, bytes], list[Held]]] = ContextVar("esker.locks")
"""The lock of each block, by client and name. A block that has ended normally has an empty list."""


@contextmanager
def fenced(client: object, name: bytes, lock: Held) -> Iterator[None]:
    """Fence the writes of this context through `client`.

    Tasks that outlive the block are free only if it ends normally. Otherwise they may be the rest
    of its work, as after an error in `asyncio.gather`.
    """
    outer, cell = _blocks.get({}), [lock]
    _blocks.set({**outer, (client, name): cell})
    try:
        yield
        cell.clear()
    finally:
        # Blocks need not end in reverse order, or in the context in which they began.
        _blocks.set({key: each for key, each in _blocks.get({}).items() if each is not cell})


def locks_for(client: object, rpc: Rpc[Any, Any], request: object) -> Sequence[Held]:
    """Return the locks that a request depends on."""
    blocks = _blocks.get(None)
    if not blocks or rpc not in (rpcs.PUT, rpcs.DELETE_RANGE, rpcs.TXN) or is_read(rpc, request):
        return ()
    return [lock for (owner, _), cell in blocks.items() if owner is client for lock in cell]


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
