"""UnreadAnswers: limits the memory of the answers to unary gRPC calls that wait for their clients.

A connection of HTTP/1.1 has one answer at a time. But a gRPC client can begin thousands of calls,
and then block their answers by flow control. Each request of 100 bytes would keep an answer of
perhaps a megabyte in memory. The answers to long ranges are not counted here, because they are only
loaded from the database when there is memory for them (`node.kv.memory_budget`).
"""

from __future__ import annotations

from collections import Counter
from typing import Protocol

BUDGET_BYTES = 512 << 20
"""The size of these answers on all connections together: 500 reads of a value of 1 MiB."""
CALL_BYTES = 1024
"""The memory that a call takes without its answer."""


class WaitingCall(Protocol):
    def drop_answer(self) -> None:
        """Free the answer, call `discard`, and tell the client that the call has failed."""


class UnreadAnswers:
    """The calls whose answers wait. If they exceed the budget, the connection with the most waiting
    bytes loses its oldest answers. So a client with a few answers keeps them.

    - `size`: the bytes that all calls take. It is the sum of `_totals`.
    - `_calls`: for each connection, the bytes that each of its calls takes, the oldest call first.
    - `_totals`: for each connection, the sum of these bytes.
    """

    def __init__(self) -> None:
        self.size = 0
        self._calls: dict[object, dict[WaitingCall, int]] = {}
        self._totals: Counter[object] = Counter()

    def add(self, connection: object, call: WaitingCall, answer_bytes: int) -> None:
        """Count an answer until `discard` is called. This may drop the answers of other calls."""
        size = answer_bytes + CALL_BYTES
        if self.size + size > BUDGET_BYTES:
            self._shrink_to(BUDGET_BYTES - size)
        self._calls.setdefault(connection, {})[call] = size
        self._totals[connection] += size
        self.size += size

    def _shrink_to(self, size: int) -> None:
        # Sort the connections only once, because a large answer may replace a thousand small ones.
        for connection, _ in self._totals.most_common():
            for call in list(self._calls[connection]):
                if self.size <= size:
                    return
                call.drop_answer()

    def discard(self, connection: object, call: WaitingCall) -> None:
        """Stop counting the answer of a call, if it is counted."""
        size = self._calls.get(connection, {}).pop(call, 0)
        if size:
            self._totals[connection] -= size
            self.size -= size
            if not self._calls[connection]:
                del self._calls[connection], self._totals[connection]
