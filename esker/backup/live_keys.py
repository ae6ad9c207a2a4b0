"""Reduces a log of changes to the keys that exist at its end, in bounded memory.

A database of 2 GB can have over ten million keys, which would take gigabytes as a dict. This is an
external merge sort: the log is cut into runs that are sorted into a temporary file, and a key's
entry in the latest run wins.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import IO, TypeVar

import msgspec

from esker.mvcc.revision import is_tombstone

Left = TypeVar("Left")
Right = TypeVar("Right")

RUN_BYTES = 32 << 20
_ENTRY_BYTES = 200
"""The memory that an entry of a run takes, apart from its key and value."""
_BLOCKS = 512
"""Per run. The merge holds one block of each, so 512 runs take as much memory as sorting one."""

_Entry = tuple[bytes, int, bytes | None]
"""A key, the negated number of its run, and its value."""
_decode_block = msgspec.msgpack.Decoder(list[_Entry]).decode


class LiveKeys:
    """Iterating yields (key, value) in key order, and can be repeated.

    `changes` are (key, value) in the order of the log, with None for a delete. They are appended to
    `spool`, which several instances may share. Raises OSError.
    """

    def __init__(self, spool: IO[bytes], changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._spool = spool
        self._runs: list[list[tuple[int, int]]] = []  # The size and offset of each block.
        run: dict[bytes, bytes | None] = {}
        size = 0
        for key, value in changes:
            run[key] = value
            size += _ENTRY_BYTES + len(key) + len(value or b"")
            if size >= RUN_BYTES:
                self._store(run)
                run, size = {}, 0
        self._store(run)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        runs = (chain.from_iterable(map(self._load, blocks)) for blocks in self._runs)
        previous = None
        for key, _, value in heapq.merge(*runs):
            if key != previous and value is not None:
                yield key, value
            previous = key

    def _store(self, run: dict[bytes, bytes | None]) -> None:
        keys, rank, step = sorted(run), -len(self._runs), len(run) // _BLOCKS + 1
        blocks = []
        for start in range(0, len(keys), step):
            entries = [(key, rank, run[key]) for key in keys[start : start + step]]
            offset = self._spool.tell()
            blocks.append((self._spool.write(msgspec.msgpack.encode(entries)), offset))
        self._spool.flush()
        self._runs.append(blocks)

    def _load(self, block: tuple[int, int]) -> list[_Entry]:
        return _decode_block(os.pread(self._spool.fileno(), *block))


def summarize(
    spool: IO[bytes], rows: Iterable[tuple[bytes, bytes, bytes]], summary: Callable[[bytes], bytes]
) -> LiveKeys:
    """Return the summary of each live key's message. `rows` are (row key, key, message) in revision
    order.
    """
    changes = ((key, None if is_tombstone(at) else summary(message)) for at, key, message in rows)
    return LiveKeys(spool, changes)


def side_by_side(
    left: Iterable[tuple[bytes, Left]], right: Iterable[tuple[bytes, Right]]
) -> Iterator[tuple[bytes, Left | None, Right | None]]:
    """Join two sequences of (key, value) that are in key order. None stands for a missing key.

    If `right` repeats a key, only its first value is matched.
    """
    others = iter(right)
    other = next(others, None)
    for key, value in left:
        while other and other[0] < key:
            yield other[0], None, other[1]
            other = next(others, None)
        if other and other[0] == key:
            yield key, value, other[1]
            other = next(others, None)
        else:
            yield key, value, None
    while other:
        yield other[0], None, other[1]
        other = next(others, None)
