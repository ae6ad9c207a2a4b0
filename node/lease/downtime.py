"""Lets the leases of a lone embedded member age while it is stopped.

Otherwise each start gives them their full TTL, and a script that runs briefly would never see the
lock of a killed run expire. A clean stop saves what is left of each lease. Only the next term uses
that, since any later one may follow renewals, so the file is safe to lose, to keep or to copy.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec

log = logging.getLogger("esker.leases")


class _Stop(msgspec.Struct):
    """`left` has the milliseconds that were left of each lease, by ID."""

    origin: int
    term: int
    unix_time: float
    uptime: float
    left: dict[int, int]

    def seconds_ago(self) -> float:
        """A lower bound. The wall clock may have stepped, and the machine may have restarted."""
        uptime = time.monotonic()
        by_uptime = uptime - self.uptime if uptime >= self.uptime else uptime
        return max(0, min(by_uptime, time.time() - self.unix_time))


def save_leases(path: Path, origin: int, term: int, left: Mapping[int, int]) -> None:
    """Call this once no client can renew a lease any more."""
    stop = _Stop(origin, term, time.time(), time.monotonic(), dict(left))
    try:
        path.write_bytes(msgspec.msgpack.encode(stop))
    except OSError as error:
        log.warning("the leases will get their full TTL at the next start: %s", error)


def load_leases(path: Path, origin: int, term: int) -> dict[int, int]:
    """Return the milliseconds that are left by now, if the last stop was in the previous term."""
    try:
        stop = msgspec.msgpack.decode(path.read_bytes(), type=_Stop)
    except (OSError, msgspec.DecodeError):
        return {}
    if (stop.origin, stop.term + 1) != (origin, term):
        return {}
    elapsed = int(stop.seconds_ago() * 1000)
    return {number: left - elapsed for number, left in stop.left.items()}
