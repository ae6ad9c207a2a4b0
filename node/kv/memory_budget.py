"""LargeAnswers: the memory that the answers to long reads take together.

    wait ──► read, a slice in each turn of the loop ──► encode and send, as the client takes it
             └───────────── BUDGET_BYTES for all answers between these two points ─────────────┘

An answer is large when it takes more than one slice of memory (`mvcc.steps.SLICE_BYTES`). A small
answer is not counted and never waits.

While the budget is used up, all reads wait except the oldest one. So an answer of any size is
possible, one after the other. When the budget is used up by answers that their clients do not take,
the oldest read waits, too.

Nothing has to be given back: an answer is counted for as long as the object exists that counts it.
While the answer is read, that is a `Reading`, which belongs to the read. While it is sent, that is
a `Sending`, which belongs to the connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from typing import NamedTuple
from weakref import WeakKeyDictionary

from esker.mvcc.kv import KeyValue, bytes_of
from esker.mvcc.steps import SLICE_BYTES
from esker.node.api.errors import TooManyRequests
from esker.node.api.messages import DeleteRangeResponse, RangeResponse, TxnResponse
from esker.node.runtime.callbacks import Done

BUDGET_BYTES = 256 << 20
"""Enough for a few long ranges at a time, and little for a machine that holds such a database. The
oldest read may exceed it by one answer.
"""

WAITING_MAX = 2000
"""Reads that may wait. Each has read one slice or more, so new ones take about 500 MiB."""


class CancelToken:
    """Whether the client still waits for its answer. `client` identifies it in the scheduler."""

    __slots__ = ("client", "ended")

    def __init__(self, client: object = None) -> None:
        self.client = client
        self.ended = False

    def end(self) -> None:
        """Note that the client has left, and let its connection be freed."""
        self.client, self.ended = None, True


class Reading:
    """An answer that is read. `size`: the bytes that it takes so far."""

    __slots__ = ("__weakref__", "cancel_token", "size")

    def __init__(self, cancel_token: CancelToken) -> None:
        self.cancel_token = cancel_token
        self.size = 0


class Sending:
    """An answer that is sent. `_lists` are its parts, which become shorter as they are encoded, and
    how many bytes an item of each takes.
    """

    __slots__ = ("__weakref__", "_lists")

    def __init__(self, lists: list[tuple[Sized, int]]) -> None:
        self._lists = lists

    @property
    def size(self) -> int:
        return sum(len(items) * item_bytes for items, item_bytes in self._lists)


class _Waiting(NamedTuple):
    reading: Reading
    go_on: Done


class LargeAnswers:
    """The large answers of one member.

    - `_reading`, `_sending`: all answers that are read and that are sent, the oldest first.
    - `_waiting`: the reads that wait, the longest-waiting first.
    """

    def __init__(self, call_soon: Callable[[Done, object], object]) -> None:
        self._call_soon = call_soon
        self._reading: WeakKeyDictionary[Reading, None] = WeakKeyDictionary()
        self._sending: WeakKeyDictionary[Sending, None] = WeakKeyDictionary()
        self._waiting: list[_Waiting] = []

    @property
    def size(self) -> int:
        """The bytes that all large answers take."""
        return sum(each.size for each in self._reading) + self._unsent_bytes()

    @property
    def memory_pressure(self) -> bool:
        """Whether reads wait because clients do not take their answers."""
        return bool(self._waiting) and self._unsent_bytes() >= BUDGET_BYTES

    # -- reading

    def grown(self, reading: Reading, size: int, go_on: Done) -> None:
        """A slice of `size` bytes was read, and there is more to read.

        `go_on(None)` is called in a later turn of the loop, when the read may go on. If too many
        reads are already waiting, it is `go_on(TooManyRequests)`.
        """
        reading.size += size
        if reading.size < SLICE_BYTES:
            self._call_soon(go_on, None)
            return
        is_new = reading not in self._reading
        self._reading[reading] = None
        if self._may_grow(reading, self.size):
            self._call_soon(go_on, None)
        elif is_new and len(self._waiting) >= WAITING_MAX:
            self._call_soon(go_on, TooManyRequests())
        else:
            self._waiting.append(_Waiting(reading, go_on))

    def sweep(self) -> None:
        """Continue the reads for which there is memory now. Call this every 50 ms."""
        size, waiting = self.size, self._waiting
        self._waiting = []
        for each in waiting:
            if each.reading.cancel_token.ended or self._may_grow(each.reading, size):
                self._call_soon(each.go_on, None)
            else:
                self._waiting.append(each)

    def refuse_all(self, error: Exception) -> None:
        """The member stops: answer every read that waits."""
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            each.go_on(error)

    def _may_grow(self, reading: Reading, size: int) -> bool:
        if size < BUDGET_BYTES:
            return True
        return reading is next(iter(self._reading)) and self._unsent_bytes() < BUDGET_BYTES

    # -- sending

    def encoded(self, response: object, slices: Iterator[bytes]) -> Iterator[bytes]:
        """Pass on the slices of a response, which is encoded while it is sent. Its pairs are
        counted until they are encoded.
        """
        lists = _lists_of_pairs(response)
        return self._count([(pairs, _pair_bytes(pairs)) for pairs in lists], slices)

    def pieces(self, body: bytes) -> Iterator[bytes]:
        """Cut up an answer that was encoded as a whole. It is counted until the last piece."""
        starts = range(0, len(body), SLICE_BYTES)
        return self._count([(body, 1)], (body[start : start + SLICE_BYTES] for start in starts))

    def counted(self, pieces: list[bytes]) -> Iterator[bytes]:
        """The pieces of an answer that was encoded in steps. Each is counted until it is taken."""
        size = sum([len(piece) for piece in pieces])
        pieces.reverse()
        taken = (pieces.pop() for _ in range(len(pieces)))
        return self._count([(pieces, -(-size // max(1, len(pieces))))], taken)

    def _count(self, lists: list[tuple[Sized, int]], pieces: Iterator[bytes]) -> Iterator[bytes]:
        """Count an answer from now on, because a gRPC client may never allow its first piece."""
        sending = Sending(lists)
        self._sending[sending] = None
        return _holding(sending, pieces)

    def _unsent_bytes(self) -> int:
        return sum(each.size for each in self._sending)


def _holding(_sending: Sending, pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Yield `pieces`. The generator keeps `_sending` alive until it ends or is freed."""
    yield from pieces


def _lists_of_pairs(response: object) -> list[list[KeyValue]]:
    if isinstance(response, TxnResponse):
        return [pairs for each in response.responses for pairs in _lists_of_pairs(each)]
    if isinstance(response, RangeResponse):
        return [response.kvs]
    return [response.prev_kvs] if isinstance(response, DeleteRangeResponse) else []


def _pair_bytes(pairs: list[KeyValue]) -> int:
    """The average size of a pair, of some of them."""
    some = pairs[:: len(pairs) // 16 + 1]
    return bytes_of(some) // max(1, len(some))
