"""Makes a member's disk calls fail or stall, by preloading `disk/preload.c` into it.

The library intercepts system calls, so it affects LMDB too, and is controlled through shared
memory. A failed write leaves its first half on disk. A failed fsync loses its data: the current
process can still read it but the next one cannot, as on a file system that drops pages it could not
write.
"""

from __future__ import annotations

import errno
import os
import struct
import subprocess
from collections.abc import Mapping
from mmap import mmap
from pathlib import Path

from tests.cluster.harness import Member

WRITES, SYNCS, READS = 1, 2, 4
FOREVER = 2**32 - 1
PLACES = ("wal", "backend")

_SOURCE = Path(__file__).with_name("disk") / "preload.c"
_COMMAND = struct.Struct("=7I")
_COUNTERS = struct.Struct("=2I")
_ARMED = struct.Struct("=I")
_BELOW_BYTES = 2048
_PAGE_BYTES = _ARMED.size + _COMMAND.size + _COUNTERS.size + _BELOW_BYTES
_COMPILE_SECONDS = 60.0


class NoLibrary(Exception):
    """The library cannot be built. The message says why."""


def build(directory: Path) -> Path:
    """Compile the library into `directory`, unless it already exists."""
    library = directory / "faulty-disk.so"
    if library.exists():
        return library
    command = ["cc", "-O1", "-shared", "-fPIC", "-pthread", "-o", str(library), str(_SOURCE)]
    try:
        subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=_COMPILE_SECONDS
        )
    except FileNotFoundError as error:
        raise NoLibrary("there is no C compiler") from error
    except subprocess.CalledProcessError as error:
        raise NoLibrary(f"cc: {error.stderr.strip()}") from error
    return library


class FaultyDisk:
    """One member's disk, healthy until told otherwise. Start the member with `environment`.

    `met` counts the calls that failed or stalled. `retried` counts calls on a file after its fsync
    failed; the kernel may consider such a file clean, so a member must stop using it.
    """

    def __init__(self, directory: Path, member: Member) -> None:
        """Raises NoLibrary."""
        library = build(directory)
        page = directory / f"faulty-disk-{member.name}"
        page.unlink(missing_ok=True)  # a running process keeps the old page
        page.write_bytes(bytes(_PAGE_BYTES))
        with page.open("r+b") as file:
            self._page = mmap(file.fileno(), _PAGE_BYTES)
        self._data_dir = member.data_dir
        self.environment: Mapping[str, str] = {
            "LD_PRELOAD": str(library),
            "ESKER_TEST_DISK": str(page),
        }

    def fail(
        self, calls: int, place: Path, error: int = errno.EIO, *, passes: int = 0, times: int = 1
    ) -> None:
        """Fail `times` of the given calls on files under `place`, after `passes` successes."""
        self._arm(place, calls, error, passes, times, 0, 0, True)

    def delay(self, calls: int, place: Path, from_ms: int, to_ms: int) -> None:
        """Delay all of the given calls on files below `place`."""
        self._arm(place, calls, 0, 0, FOREVER, from_ms, to_ms, False)

    def repair(self) -> None:
        _ARMED.pack_into(self._page, 0, 0)

    def _arm(self, place: Path, *command: int) -> None:
        """Write a command into the page: calls, error, passes, times, from_ms, to_ms, loses."""
        self.repair()
        below = os.fsencode(place.resolve())
        assert len(below) < _BELOW_BYTES, f"{place} is too long a path"
        _COMMAND.pack_into(self._page, _ARMED.size, *command)
        _COUNTERS.pack_into(self._page, _ARMED.size + _COMMAND.size, 0, 0)
        start = _PAGE_BYTES - _BELOW_BYTES
        self._page[start:] = below.ljust(_BELOW_BYTES, b"\0")
        _ARMED.pack_into(self._page, 0, 1)

    @property
    def met(self) -> int:
        return self._counters()[0]

    @property
    def retried(self) -> int:
        return self._counters()[1]

    def _counters(self) -> tuple[int, int]:
        met, retried = _COUNTERS.unpack_from(self._page, _ARMED.size + _COMMAND.size)
        return met, retried


def last_words(log: str, place: Path, error: int) -> list[str]:
    """The fatal log lines of a member that exited on a disk error.

    Each must name the file and the error, and none may be a traceback.
    """
    assert "Traceback" not in log, log[-4000:]
    said = [line for line in log.splitlines() if "level=fatal" in line]
    assert said, f"it exited without a fatal log line: {log[-2000:]}"
    for line in said:
        assert str(place) in line and os.strerror(error) in line, line
    return said
