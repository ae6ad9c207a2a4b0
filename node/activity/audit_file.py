"""The file of `--audit-log`. A thread writes it, so that its disk cannot stall the member.

While it cannot be written, lines wait in memory. Beyond WAITING_BYTES_MAX they are dropped, and
the line `{"time": ..., "lost": COUNT}` later stands in their place.
"""

from __future__ import annotations

import logging
import math
import os
import select
import stat
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

import msgspec
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from esker.node.config.settings import STANDARD_OUTPUT
from esker.node.runtime.logs import reason

log = logging.getLogger("esker.audit")

WAITING_BYTES_MAX = 16 << 20
PAUSE_SECONDS = 0.1
"""Between two writes, so that a busy member wakes the thread rarely."""
SYNC_SECONDS = 1.0
"""Syncing more often would slow down a WAL on the same disk."""
HUNG_SECONDS = 5.0
"""A write or a sync that takes this long counts as a failure."""


class AuditFile:
    """Raises OSError if the file cannot be opened.

    Each counter has one writer. The event loop moves `_added` (bytes) and `lost`, and the thread
    moves `_written` (bytes) and `_reported`. `_batch` has the lines that the thread has taken, of
    which `_done` bytes are in the file.
    """

    def __init__(self, path: str) -> None:
        self.lost = 0
        self._path = path
        self._is_stream = path in STANDARD_OUTPUT
        self._lines: deque[bytes] = deque()
        self._added = self._written = self._reported = 0
        self._batch, self._done = b"", 0
        self._is_failing = self._is_closing = False
        self._sync_at: float | None = None
        self._busy_since = math.inf
        self._descriptor = self._open()
        self._wakeup = threading.Event()
        self._thread = threading.Thread(target=self._run, name="esker-audit", daemon=True)
        self._thread.start()

    def add(self, line: bytes) -> None:
        """Queue a line, which ends with a newline. This never blocks."""
        if self._added - self._written > WAITING_BYTES_MAX:
            self.lost += 1
            return
        self._added += len(line)
        self._lines.append(line)
        if len(self._lines) == 1:
            self._wakeup.set()

    @property
    def is_failing(self) -> bool:
        return self._is_failing or time.monotonic() - self._busy_since > HUNG_SECONDS

    @property
    def is_catching_up(self) -> bool:
        """Whether many lines are queued, and waiting would make room."""
        return self._added - self._written > WAITING_BYTES_MAX // 4 and not self.is_failing

    def reopen(self) -> None:
        """Create the file if it has been renamed or deleted, without waiting for the next line."""
        self._wakeup.set()

    def close(self) -> None:
        """Write and sync what is left, unless the disk fails or hangs."""
        self._is_closing = True
        self._wakeup.set()
        self._thread.join(HUNG_SECONDS)
        unwritten = len(self._lines) + self._batch.count(b"\n", self._done)
        if lost := unwritten + self.lost - self._reported:
            log.error("the audit log lacks its last lines", extra={"lost": lost})

    def metrics(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "esker_audit_log_failing", "1 while the audit log cannot be written.", self.is_failing
        )
        yield CounterMetricFamily(
            "esker_audit_log_lost_lines", "Lines that the audit log had to drop.", self.lost
        )

    # -- the thread

    def _run(self) -> None:
        while True:
            if self._is_failing or not self._lines:
                is_idle = self._sync_at is None and not self._is_failing
                self._wakeup.wait(None if is_idle else SYNC_SECONDS)
            self._wakeup.clear()
            is_last, self._busy_since = self._is_closing, time.monotonic()
            try:
                self._follow_rotation()
                self._write()
                if self._sync_at is not None and (is_last or time.monotonic() >= self._sync_at):
                    self._sync()
            except OSError as error:
                if not self._is_failing:
                    log.error("cannot write the audit log", extra={"error": reason(error)})
                self._is_failing = True
            else:
                if self._is_failing:
                    log.warning("the audit log works again", extra={"lost": self.lost})
                self._is_failing = False
            self._busy_since = math.inf
            if is_last:
                os.close(self._descriptor)
                return
            time.sleep(PAUSE_SECONDS)

    def _open(self) -> int:
        """A crash or a full disk may have cut the last line short. The next must not join it."""
        if self._is_stream:
            return os.dup(1)  # Under journald it is a socket, which cannot be opened by its path.
        descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        with suppress(OSError):  # It is empty, a pipe, or on a full disk.
            if os.pread(descriptor, 1, os.fstat(descriptor).st_size - 1) != b"\n":
                os.write(descriptor, b"\n")
        return descriptor

    def _follow_rotation(self) -> None:
        if self._is_stream:
            return
        with suppress(FileNotFoundError):
            if os.path.samestat(os.stat(self._path), os.fstat(self._descriptor)):
                return
        with suppress(OSError):
            self._sync()
        self._descriptor, old = self._open(), self._descriptor
        os.close(old)
        self._done = self._batch.rfind(b"\n", 0, self._done) + 1  # Repeat a line that was cut.

    def _write(self) -> None:
        """Write what has been queued by now."""
        self._finish_batch()
        lost = self.lost  # Every line from before these is in the queue.
        self._batch = b"".join([self._lines.popleft() for _ in range(len(self._lines))])
        if lost > self._reported:
            marker = {"time": datetime.now(UTC), "lost": lost - self._reported}
            line = msgspec.json.encode(marker) + b"\n"
            self._batch, self._reported = self._batch + line, lost
            self._written -= len(line)
        self._finish_batch()

    def _finish_batch(self) -> None:
        while self._done < len(self._batch):
            rest = memoryview(self._batch)[self._done : self._end_of_write()]
            self._done += os.write(self._descriptor, rest)
            self._sync_at = self._sync_at or time.monotonic() + SYNC_SECONDS
        self._written += len(self._batch)
        self._batch, self._done = b"", 0

    def _end_of_write(self) -> int:
        """The ordinary log may share a pipe, and would end up in the middle of a large write."""
        batch, done = self._batch, self._done
        if not self._is_stream:
            return len(batch)
        return batch.rfind(b"\n", done, done + select.PIPE_BUF) + 1 or batch.index(b"\n", done) + 1

    def _sync(self) -> None:
        self._sync_at = None
        if stat.S_ISREG(os.fstat(self._descriptor).st_mode):
            os.fsync(self._descriptor)
