"""Lets the leases of a lone embedded member age while it is stopped.

Otherwise each start gives them their full TTL, and a script that runs briefly would never see the
lock of a killed run expire. A clean stop saves what is left of each lease. For a crash, the member
keeps saving a time until which it may renew them. Only the next term uses the file, since any later
one may follow renewals. It needs no sync: after a power cut, the new uptime bounds the downtime.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from esker.node.apply.lessor import Lease

log = logging.getLogger("esker.leases")

_PROMISE_SECONDS = 1.0


class _Stop(msgspec.Struct):
    """`left` has the milliseconds that were left of each lease. Others had their TTL."""

    origin: int
    term: int
    unix_time: float
    uptime: float
    left: dict[int, int]

    def seconds_ago(self) -> float:
        """A lower bound. The wall clock may have stepped, and the machine may have restarted."""
        uptime = time.monotonic()
        has_restarted = uptime < self.uptime - _PROMISE_SECONDS
        by_uptime = uptime if has_restarted else uptime - self.uptime
        return max(0, min(by_uptime, time.time() - self.unix_time))


class Downtime:
    """The file of one member. `_promised` has the term and the time of the last `note_renewal`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._promised = 0, 0.0

    def note_renewal(self, origin: int, term: int) -> None:
        """Call this before a lease gets its TTL."""
        if (term, time.monotonic()) >= self._promised:
            self._promised = term, time.monotonic() + _PROMISE_SECONDS
            self._write(_Stop(origin, term, time.time() + _PROMISE_SECONDS, self._promised[1], {}))

    def save(self, origin: int, term: int, left: Mapping[int, int]) -> None:
        """Call this once no client can renew a lease any more."""
        self._write(_Stop(origin, term, time.time(), time.monotonic(), dict(left)))

    def _write(self, stop: _Stop) -> None:
        try:
            self._path.write_bytes(msgspec.msgpack.encode(stop))
        except OSError as error:
            log.warning("the leases will get their full TTL at the next start: %s", error)
            with suppress(OSError):
                self._path.unlink()

    def load(self, origin: int, term: int, leases: Iterable[Lease]) -> dict[int, int]:
        """Return the milliseconds that are left by now, if the last run had the previous term."""
        try:
            stop = msgspec.msgpack.decode(self._path.read_bytes(), type=_Stop)
        except (OSError, msgspec.DecodeError):
            return {}
        if (stop.origin, stop.term + 1) != (origin, term):
            return {}
        elapsed = int(stop.seconds_ago() * 1000)
        return {each.ID: stop.left.get(each.ID, each.TTL * 1000) - elapsed for each in leases}
