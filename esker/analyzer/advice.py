"""Thresholds and remedies that `eskerctl space` and `eskerctl doctor` share, so that they agree.

The remedies are clauses that start with a verb and have no period.
"""

from __future__ import annotations

from enum import Enum

FULL_FRACTION = 0.8
"""Of the quota, not counting history that a member compacts as soon as it needs the room."""
FULL_IMMINENT_SECONDS = 3600
FULL_SOON_SECONDS = 24 * 3600
FREE_FRACTION = 0.5
FREE_BYTES = 64 << 20
"""Less free space than this is not worth defragmenting."""
HISTORY_MAX = 10_000_000
"""Revisions since the last compaction."""


_QUOTA_MEGABYTES_MAX = (32 << 30) // 10**6


class Severity(Enum):
    """How urgent a problem is. ADVICE needs no immediate action."""

    CRITICAL = 0
    WARNING = 1
    ADVICE = 2

    @property
    def needs_operator(self) -> bool:
        return self is not Severity.ADVICE


def forecast_severity(seconds_until_full: float) -> Severity:
    if seconds_until_full < FULL_IMMINENT_SECONDS:
        return Severity.CRITICAL
    return Severity.WARNING if seconds_until_full < FULL_SOON_SECONDS else Severity.ADVICE


def is_fragmented(*, size: int, in_use: int) -> bool:
    """Return whether a file has enough free pages to be worth defragmenting."""
    return size - in_use > max(FREE_BYTES, FREE_FRACTION * size)


def raise_quota(*, is_esker: bool, quota: int) -> str:
    if is_esker:
        megabytes = min(2 * quota // 10**6 + 1, _QUOTA_MEGABYTES_MAX)
        command = f"eskerctl quota {megabytes}MB"
        return f"raise the quota if the disks have room, for example with `{command}`"
    return "restart the members one at a time with a larger --quota-backend-bytes"


def keep_compacted(*, is_esker: bool, auto_compaction: bool | None, was_compacted: bool) -> str:
    """Return how to stop history from accumulating. etcd does not report `auto_compaction`."""
    if auto_compaction:
        return "lower --auto-compaction-retention"
    if is_esker:
        return "restart the members without the --auto-compaction-* flags that disable compaction"
    if was_compacted:
        return "set or lower --auto-compaction-retention, or have your own job compact more often"
    return "set `--auto-compaction-retention=1h` on every etcd member, if it is not set"


def defragment(*, is_esker: bool) -> str:
    if is_esker:
        return "run `eskerctl defrag --cluster`, which does not block clients"
    return "run `eskerctl defrag` on one member at a time, because etcd blocks requests meanwhile"
