"""Which keys a request is about, which prefix they count under, and how to print them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from esker.protocol.messages import (
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

Operation = RangeRequest | PutRequest | DeleteRangeRequest

SHOWN_BYTES_MAX = 160

_PREFIX = re.compile(
    rb"""
      /(?:registry|kubernetes\.io)/ (?:[^/]{1,253}+/){0,3}  # [group/]resource/[namespace/]
    | /?[^/]{1,64}+/ (?:(?![a-f\d]{8})(?:[^/\d]{1,64}+\d{0,2}+){1,3}+/){0,2}  # up to an ID
    | [\w-]{1,64}+[:|.] (?:[A-Za-z_-]{1,64}+[:|.]){0,2}
    | /?[A-Za-z_-]{1,64}+
    | .?
    """,
    re.VERBOSE | re.DOTALL,
).match


def prefix_of(key: bytes) -> bytes:
    """Return the prefix that a key counts under: for Kubernetes its resource and namespace, and
    otherwise up to three levels, ending before the first that looks like an ID.

    >>> prefix_of(b"/registry/pods/shop-2041/web-0"), prefix_of(b"/app/v2/users/8213/name")
    (b'/registry/pods/shop-2041/', b'/app/v2/users/')
    >>> prefix_of(b"session:eu:81f3"), prefix_of(b"job-000017")
    (b'session:eu:', b'job-')
    """
    return _PREFIX(key)[0]  # type: ignore[index]  # The last alternative always matches.


def range_prefix(key: bytes, range_end: bytes) -> bytes:
    """Return the prefix that a range counts under. Later pages of a list count like the first.

    >>> range_prefix(b"/registry/pods/shop/web-0", b"/registry/pods0")
    b'/registry/pods/'
    """
    return prefix_of(key[: len(range_end)] if len(range_end) > 1 else key)


def operations(branch: list[RequestOp]) -> Iterator[Operation]:
    """Yield the operations of a transaction's branch, and of both branches of nested ones."""
    pending = branch[::-1]
    while pending:
        op = pending.pop()
        if op.request_txn is not None:
            pending += (op.request_txn.success + op.request_txn.failure)[::-1]
        elif found := op.request_put or op.request_delete_range or op.request_range:
            yield found


def main_operation(txn: TxnRequest) -> Operation | None:
    """Return the operation that stands for a transaction: its largest put, or else its first
    delete, or else its first read.
    """
    if len(txn.success) == 1 and (put := txn.success[0].request_put) is not None:
        return put  # Nearly every write of Kubernetes; this halves the cost of counting it.
    return max(operations(txn.success + txn.failure), key=_weight, default=None)


def _weight(operation: Any) -> int:
    if type(operation) is PutRequest:
        return 2 + len(operation.value)
    return type(operation) is DeleteRangeRequest


def printable(data: bytes | str) -> str:
    """Shorten a key or a name, and escape whatever a terminal or a log parser could act on.

    >>> print(printable(b"caf\\xc3\\xa9\\n\\x1b[2J\\xff"))
    café\\n\\x1b[2J\\xff
    """
    head = data[:SHOWN_BYTES_MAX]
    text = head if isinstance(head, str) else head.decode(errors="backslashreplace")
    if not text.isprintable():
        text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return text + "..." * (len(data) > SHOWN_BYTES_MAX)
