"""UnreadAnswers: limits the memory of the gRPC answers that wait for their clients.

A connection of HTTP/1.1 has one answer at a time. But a gRPC client can begin thousands of calls,
and then allow no data. Each request of 100 bytes would keep an answer of perhaps a megabyte in
memory. The answers to long ranges are not counted here, because they are only read when there is
memory for them (`node.large_answers`).
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Protocol

BUDGET_BYTES = 256 << 20
"""The size of these answers on all connections together."""
CALL_BYTES = 1024
"""The memory that a call takes without its answer."""


class WaitingCall(Protocol):
    def drop_answer(self) -> None:
        """Free the answer, and tell the client that the call has failed."""


class UnreadAnswers:
    """The calls whose answers wait. If they exceed the budget, the oldest answer is dropped. A
    client that reads has the newest answers, so it is not harmed by a client that does not read.

    - `size`: the bytes that all of them take. It is the sum of `_sizes`.
    - `_sizes`: the bytes that each call takes, the oldest call first.
    """

    def __init__(self) -> None:
        self.size = 0
        self._sizes: OrderedDict[WaitingCall, int] = OrderedDict()

    def add(self, call: WaitingCall, answer_bytes: int) -> None:
        """Count an answer until `discard` is called. This may drop the answers of other calls."""
        self.size += answer_bytes + CALL_BYTES
        while self.size > BUDGET_BYTES and self._sizes:
            oldest, size = self._sizes.popitem(last=False)
            self.size -= size
            oldest.drop_answer()
        self._sizes[call] = answer_bytes + CALL_BYTES

    def discard(self, call: WaitingCall) -> None:
        """Stop counting the answer of a call, if it is counted."""
        self.size -= self._sizes.pop(call, 0)
