"""Limits the disk space that long reads take: hashes, downloads and snapshots for peers.

While a commit is being read, LMDB cannot reuse the pages that later commits free, so the file
grows with every write. After a defragmentation or an install, a reader keeps the whole old file
instead. A reader that costs too much is cancelled, however it is progressing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from esker.mvcc.backend import BackendSize
from esker.mvcc.errors import SnapshotExpired

SPARE_BYTES_MIN = 64 << 20
"""Readers may grow the file until its free pages equal its data, or this much if that is more."""

_OUTPACED = "more was written meanwhile than the database holds"
_NO_ROOM = "the disk has too little room for the writes that arrive meanwhile"
_REPLACED = "the database was replaced twice meanwhile"


class Reader:
    """A read of one commit of the generation `number`. One thread at a time may use it.

    Releasing the pages during a read would crash the process, or look like damage. So reads hold
    `_lock`, and `cancel` releases the pages only if it is free.

    - `resources`: what `close` releases, last first.
    - `file_bytes`: the size of its file at the last check.
    - `data_bytes`: the most of that file that has been in use since the commit.
    - `expired`: why it was cancelled, or "".
    """

    def __init__(self, number: int, size: BackendSize) -> None:
        self.number = number
        self.file_bytes, self.data_bytes = size
        self.resources = ExitStack()
        self.expired = ""
        self._lock = threading.Lock()

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the commit for a short read. Raises SnapshotExpired if it was cancelled."""
        with self._lock:
            if self.expired:
                self.resources.close()
                raise SnapshotExpired(f"the member gave up reading its database: {self.expired}")
            yield

    def close(self) -> None:
        """Release the commit, waiting for a read in another thread to finish. Idempotent."""
        with self._lock:
            self.expired = self.expired or "the read has ended"
            self.resources.close()

    def cancel(self, reason: str) -> None:
        """Make further reads fail, and release the commit unless it is being read. Never blocks."""
        self.expired = reason
        if self._lock.acquire(blocking=False):
            try:
                self.resources.close()
            finally:
                self._lock.release()


class OpenReaders:
    """The readers of one database. Any thread may add or close one."""

    def __init__(self) -> None:
        self._readers: dict[Reader, None] = {}

    def __len__(self) -> int:
        return len(self._readers)

    def __iter__(self) -> Iterator[Reader]:
        return iter(list(self._readers))

    def add(self, reader: Reader) -> None:
        reader.resources.callback(self._readers.pop, reader)
        self._readers[reader] = None

    def limit(self, number: int, size: BackendSize, room: Callable[[], int]) -> None:
        """Cancel the readers that cost too much. Call this after every commit, and regularly.

        `number` and `size` are those of the current generation. `room()` returns the bytes by which
        it can still grow, and readers may waste half as many.
        """
        affordable = room() // 2
        for reader in self:
            if reason := reader.expired or _objection(reader, number, size, affordable):
                reader.cancel(reason)

    def cancel_replaced(self, number: int) -> None:
        """Free the generations before `number`, so that a new one is only the second on disk."""
        for reader in self:
            if reader.number < number:
                reader.cancel(_REPLACED)


def _objection(reader: Reader, number: int, size: BackendSize, affordable: int) -> str:
    """Why the reader has to end, or ""."""
    if reader.number != number:
        is_short = affordable < min(reader.file_bytes, 2 * SPARE_BYTES_MIN)  # It cannot grow.
        return _NO_ROOM if reader.number < number and is_short else ""
    reader.data_bytes = max(reader.data_bytes, size.in_use)
    has_grown = size.size > reader.file_bytes
    wasted = size.size - reader.data_bytes if has_grown else 0
    reader.file_bytes = max(reader.file_bytes, size.size)
    if wasted > max(reader.data_bytes, SPARE_BYTES_MIN):
        return _OUTPACED
    return _NO_ROOM if wasted > affordable else ""
