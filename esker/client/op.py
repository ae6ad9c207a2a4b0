"""The parts of a transaction: conditions on keys, and operations.

    await kv.txn(
        when=[op.value("color") == "red", op.exists("shape")],
        then=[op.put("color", "blue")],
        otherwise=[op.get("color")],
    )

Keys and values may be `str`, which is encoded as UTF-8, or `bytes`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Generic, NoReturn, Protocol, TypeVar

from esker.protocol.kv import KeyValue
from esker.protocol.messages import (
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

Data = str | bytes
"""A key or a value."""
Operation = RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest
Operand = TypeVar("Operand", bound=int | Data)


class HasId(Protocol):
    """A `Lease`."""

    @property
    def id(self) -> int: ...


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if not isinstance(data, bytes):
        raise TypeError(f"a key or a value must be str or bytes, not {type(data).__name__}")
    return data


def key_range(key: Data, end: Data | None = None, *, prefix: bool = False) -> tuple[bytes, bytes]:
    r"""Return the `key` and `range_end` that select one key, [key, end), or a prefix.

    >>> key_range("a"), key_range("a", "c"), key_range("jobs/", prefix=True)
    ((b'a', b''), (b'a', b'c'), (b'jobs/', b'jobs0'))
    >>> key_range("", prefix=True)
    (b'\x00', b'\x00')
    """
    start = to_bytes(key)
    if not prefix:
        return start, b"" if end is None else to_bytes(end)
    if end is not None:
        raise ValueError("give either `end` or `prefix=True`, not both")
    kept = start.rstrip(b"\xff")
    return start or b"\0", kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


# -- operations


def get(key: Data, end: Data | None = None, *, prefix: bool = False) -> RangeRequest:
    """Read one key, the keys in [key, end), or those with a prefix."""
    return RangeRequest(*key_range(key, end, prefix=prefix))


def put(key: Data, value: Data, *, lease: HasId | int = 0, prev_kv: bool = False) -> PutRequest:
    """Write a key. It is deleted when `lease` ends. With `prev_kv`, the old pair is returned."""
    lease_id = getattr(lease, "id", lease)
    if not isinstance(lease_id, int):
        raise TypeError("`lease` must be an ID, or the lease from `with kv.lease(...) as lease`")
    return PutRequest(to_bytes(key), to_bytes(value), lease_id, prev_kv)


def delete(
    key: Data, end: Data | None = None, *, prefix: bool = False, prev_kv: bool = False
) -> DeleteRangeRequest:
    """Delete one key, the keys in [key, end), or those with a prefix."""
    return DeleteRangeRequest(*key_range(key, end, prefix=prefix), prev_kv)


def txn(
    *,
    when: Iterable[Compare] = (),
    then: Iterable[Operation] = (),
    otherwise: Iterable[Operation] = (),
) -> TxnRequest:
    """Nest a transaction in another."""
    conditions = list(when)
    for condition in conditions:
        if not isinstance(condition, Compare):
            raise TypeError(f"{condition!r} is not a condition such as op.value(key) == value")
    return TxnRequest(conditions, list(map(_wrap, then)), list(map(_wrap, otherwise)))


def _wrap(operation: Operation) -> RequestOp:
    if isinstance(operation, PutRequest):
        return RequestOp(request_put=operation)
    if isinstance(operation, RangeRequest):
        return RequestOp(request_range=operation)
    if isinstance(operation, DeleteRangeRequest):
        return RequestOp(request_delete_range=operation)
    if isinstance(operation, TxnRequest):
        return RequestOp(request_txn=operation)
    raise TypeError(f"{operation!r} is not an operation such as op.put(key, value)")


# -- results


class TxnResult(TxnResponse):
    """The response to a transaction. It is true if the conditions held, like its `succeeded`.

    `responses` has one entry for each operation of the branch that was executed.
    """

    def __bool__(self) -> bool:
        return self.succeeded

    def found(self, position: int) -> Sequence[KeyValue]:
        """Return the pairs that the `get` at `position` in the executed branch has read."""
        response = self.responses[position]
        if not isinstance(response, RangeResponse):
            raise TypeError(f"operation {position} of the executed branch is not a `get`")
        return response.kvs

    @classmethod
    def of(cls, response: TxnResponse) -> TxnResult:
        """Wrap a response from `call`, or that of a nested transaction."""
        return cls(
            response.revision, response.succeeded, response.responses, header=response.header
        )


# -- conditions


class Condition(Compare, gc=False):
    """A comparison for the cluster to make. It has no truth value here, because `a and b` would
    silently drop `a`, and `if lock.held:` would always pass.
    """

    def __bool__(self) -> NoReturn:
        raise TypeError("only the cluster can check a condition: list it in txn(when=[a, b])")


class Attribute(Generic[Operand]):
    """Something that a key has. Comparing it with `==`, `!=`, `<` or `>` makes a condition."""

    def __init__(self, key: Data, target: CompareTarget, field: str) -> None:
        self._key, self._target, self._field = to_bytes(key), target, field

    __hash__ = None  # type: ignore[assignment]

    def __eq__(self, operand: Operand) -> Condition:  # type: ignore[override]
        return self._condition(CompareResult.EQUAL, operand)

    def __ne__(self, operand: Operand) -> Condition:  # type: ignore[override]
        return self._condition(CompareResult.NOT_EQUAL, operand)

    def __lt__(self, operand: Operand) -> Condition:
        return self._condition(CompareResult.LESS, operand)

    def __gt__(self, operand: Operand) -> Condition:
        return self._condition(CompareResult.GREATER, operand)

    def _condition(self, result: CompareResult, operand: object) -> Condition:
        if self._field == "value":
            operand = to_bytes(operand)  # type: ignore[arg-type]
        elif not isinstance(operand, int):
            raise TypeError(f"{self._field} must be compared with an int, not {operand!r}")
        condition = Condition(result, self._target, self._key)
        setattr(condition, self._field, operand)
        return condition


def value(key: Data) -> Attribute[Data]:
    """The key's value. If the key does not exist, every condition on it is false, even `!=`."""
    return Attribute(key, CompareTarget.VALUE, "value")


def version(key: Data) -> Attribute[int]:
    """How often the key has been written since it was created; 0 if it does not exist."""
    return Attribute(key, CompareTarget.VERSION, "version")


def create_revision(key: Data) -> Attribute[int]:
    """The revision that created the key; 0 if it does not exist."""
    return Attribute(key, CompareTarget.CREATE, "create_revision")


def mod_revision(key: Data) -> Attribute[int]:
    """The revision that last wrote the key; 0 if it does not exist."""
    return Attribute(key, CompareTarget.MOD, "mod_revision")


def lease(key: Data) -> Attribute[int]:
    """The ID of the key's lease; 0 if it has none."""
    return Attribute(key, CompareTarget.LEASE, "lease")


def exists(key: Data) -> Condition:
    """The condition that a key exists."""
    return Condition(CompareResult.GREATER, CompareTarget.CREATE, to_bytes(key))


def missing(key: Data) -> Condition:
    """The condition that a key does not exist."""
    return Condition(CompareResult.EQUAL, CompareTarget.CREATE, to_bytes(key))
