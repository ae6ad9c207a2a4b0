"""The checks behind `eskerctl doctor`. `examine` is a pure function of the members' responses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from esker.node.runtime.sizes import human_bytes

FULL_FRACTION = 0.8
FULL_SOON_SECONDS = 24 * 3600.0
GROWTH_WARNING_FRACTION = 0.55
"""Just above the default compaction threshold, which is half of the quota."""
FREE_FRACTION = 0.5
FREE_BYTES = 64 << 20
"""Less free space than this is not worth defragmenting."""
LAG_MAX = 1000
HISTORY_MAX = 1_000_000
"""Revisions since the last compaction. Most clusters with auto-compaction stay below this."""
SLOW_FSYNC_SECONDS = 0.025
QUOTA_MAX = 8 << 30
"""etcd's recommended maximum. Above it, a member takes minutes to start."""


class Severity(Enum):
    """How urgent a problem is. ADVICE needs no immediate action."""

    CRITICAL = 0
    WARNING = 1
    ADVICE = 2

    @property
    def needs_operator(self) -> bool:
        return self is not Severity.ADVICE


class Problem(NamedTuple):
    """A problem with its figures, and the command or setting that fixes it."""

    severity: Severity
    what: str
    solution: str


class MemberFacts(NamedTuple):
    """One member's reported state. Sizes are in bytes. `error` is set if it did not respond.

    - `hash`: covers `compact_revision` to `hash_revision`. `compact_revision` is None if the hash
      is unavailable.
    - `quota`: 0 if disabled or unknown.
    - `fsync_p99_seconds`: p99 WAL fsync latency; 0 if unknown.
    - `keeps_all_history`: auto-compaction is disabled. etcd does not report this.
    - `skipped`: the checks that could not be made, each with its reason.
    """

    endpoint: str
    error: str = ""
    version: str = ""
    is_esker: bool = False
    leader: int = 0
    applied: int = 0
    revision: int = 0
    compact_revision: int | None = None
    hash: int = 0
    hash_revision: int = 0
    size: int = 0
    in_use: int = 0
    quota: int = 0
    fsync_p99_seconds: float = 0.0
    alarms: tuple[str, ...] = ()
    keeps_all_history: bool = False
    skipped: tuple[str, ...] = ()

    @property
    def quota_usage(self) -> int:
        """Bytes that count against the quota: data in use for esker, the whole file for etcd."""
        return self.in_use if self.is_esker else self.size


class Headroom(NamedTuple):
    """How far a member is below its quota. Sizes are in bytes.

    - `left`: None if the quota is unknown.
    - `seconds_until_full`: None if the quota is unknown or the data is not growing.
    - `refuses_writes`: the NOSPACE alarm is active, so clients cannot use the remaining space.
    """

    endpoint: str
    quota: int
    left: int | None
    growth_per_second: int
    seconds_until_full: int | None
    refuses_writes: bool

    @property
    def forecast(self) -> str:
        """The growth forecast, phrased to complete "The database ..."."""
        if self.left == 0:
            return "is full"
        if self.refuses_writes:
            return "rejects writes until the alarm is disarmed"
        if self.seconds_until_full is None:
            return "is not growing"
        growth, time = human_bytes(self.growth_per_second), _duration(self.seconds_until_full)
        return f"is growing by {growth} per second and will be full in about {time}"


def _duration(seconds: int) -> str:
    """Format a duration in the largest unit that fits.

    >>> _duration(40), _duration(90), _duration(864_000)
    ('40 seconds', '1.5 minutes', '10.0 days')
    """
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= length:
            return f"{seconds / length:,.1f} {unit}"
    return f"{seconds} seconds"


def headrooms(
    before: Sequence[MemberFacts], now: Sequence[MemberFacts], seconds: float
) -> list[Headroom]:
    """Return each reachable member's headroom. `before` was sampled `seconds` earlier."""
    earlier = {member.endpoint: member for member in before if not member.error}
    return [
        _headroom(earlier.get(member.endpoint, member), member, seconds)
        for member in now
        if not member.error
    ]


def _headroom(before: MemberFacts, now: MemberFacts, seconds: float) -> Headroom:
    growth = max(0, round((now.in_use - before.in_use) / seconds))
    nospace = "NOSPACE" in now.alarms
    if not now.quota:
        return Headroom(now.endpoint, 0, None, growth, None, nospace)
    if now.quota_usage >= now.quota:
        return Headroom(now.endpoint, now.quota, 0, growth, 0, nospace)
    # Use the data in use for etcd too: new data fills free pages before the file grows.
    until_full = (now.quota - now.in_use) // growth if growth else None
    return Headroom(
        now.endpoint, now.quota, now.quota - now.quota_usage, growth, until_full, nospace
    )


def examine(
    before: Sequence[MemberFacts], now: Sequence[MemberFacts], seconds: float
) -> list[Problem]:
    """Return the problems, most urgent first. `before` was sampled `seconds` earlier."""
    running = [member for member in now if not member.error]
    problems = [
        *_unreachable(now),
        *(_cluster_problems(running) if running else ()),
        *(problem for member in running for problem in _member_problems(member)),
        *_growth_problems(before, running, seconds),
    ]
    return sorted(problems, key=lambda problem: problem.severity.value)


def _unreachable(members: Sequence[MemberFacts]) -> Iterator[Problem]:
    down = [member for member in members if member.error]
    quorum = len(members) // 2 + 1
    for member in down:
        quorum_lost = len(members) - len(down) < quorum
        yield Problem(
            Severity.CRITICAL if quorum_lost else Severity.WARNING,
            f"{member.endpoint} is unreachable: {member.error}",
            "Check that this URL is reachable from here, and start the member if it is down."
            " Only a member that has lost its data needs `eskerctl member replace`.",
        )
    if len(members) == 2:
        yield Problem(
            Severity.WARNING,
            "A two-member cluster loses quorum if either member fails.",
            "Add a third member: eskerctl member add.",
        )


def _cluster_problems(members: Sequence[MemberFacts]) -> Iterator[Problem]:
    for alarm in sorted({alarm for member in members for alarm in member.alarms}):
        solution = "eskerctl space recover" if alarm == "NOSPACE" else "eskerctl endpoint hashkv"
        yield Problem(Severity.CRITICAL, f"The {alarm} alarm is active.", f"Run `{solution}`.")
    if not all(member.leader for member in members):
        yield Problem(
            Severity.CRITICAL,
            "A member has no leader and is rejecting writes.",
            "Look for members that are down or partitioned: eskerctl endpoint status --cluster.",
        )
    newest = max(members, key=lambda member: member.applied)
    for member in members:
        if (lag := newest.applied - member.applied) > LAG_MAX:
            yield Problem(
                Severity.WARNING,
                f"{member.endpoint} is {lag:,} entries behind {newest.endpoint}.",
                "Check this member's load, disk and network.",
            )
    hashes = defaultdict(set)
    for member in members:
        if member.compact_revision is not None:
            hashes[member.hash_revision, member.compact_revision].add(member.hash)
    if any(len(found) > 1 for found in hashes.values()):
        yield Problem(
            Severity.CRITICAL,
            "Members have different data at the same revision.",
            "Find the member that diverged (eskerctl endpoint hashkv --cluster) and replace it.",
        )
    if disabled := sum(member.keeps_all_history for member in members):
        yield Problem(
            Severity.ADVICE,
            f"Auto-compaction is disabled on {disabled} of {len(members)} members,"
            " so history can fill the database.",
            "Remove the --auto-compaction-* flags, unless a client such as Kubernetes compacts.",
        )
    versions = sorted({member.version for member in members})
    if len(versions) > 1:
        yield Problem(
            Severity.ADVICE,
            f"Members are running different versions: {', '.join(versions)}.",
            "Finish the upgrade.",
        )


def _member_problems(member: MemberFacts) -> Iterator[Problem]:
    quota, name = member.quota, member.endpoint
    if quota and member.quota_usage > FULL_FRACTION * quota:
        subject = "the data" if member.is_esker else "the file"
        usage = f"{human_bytes(member.quota_usage)} of the {human_bytes(quota)} quota"
        yield Problem(
            Severity.CRITICAL if member.quota_usage > 0.95 * quota else Severity.WARNING,
            f"{name}: {subject} uses {usage}.",
            "Run `eskerctl space` to see what fills it and `eskerctl space recover` to drop old"
            " history. If that is not enough, delete keys or raise the quota.",
        )
    free = member.size - member.in_use
    if free > FREE_BYTES and free > FREE_FRACTION * member.size:
        yield Problem(
            Severity.ADVICE,
            f"{name}: {human_bytes(free)} of the {human_bytes(member.size)} file is free.",
            f"Reclaim the disk space: eskerctl defrag --endpoints={name}.",
        )
    compacted = member.compact_revision
    if compacted is not None and (old := member.revision - compacted) > HISTORY_MAX:
        yield Problem(
            Severity.WARNING,
            f"{name} has {old:,} revisions of uncompacted history.",
            "Set --auto-compaction-retention, and compact now: eskerctl space recover.",
        )
    if member.fsync_p99_seconds > SLOW_FSYNC_SECONDS:
        yield Problem(
            Severity.WARNING,
            f"{name}: p99 WAL fsync latency is {member.fsync_p99_seconds * 1e3:.0f} ms.",
            "Every write waits for an fsync. Use a faster or dedicated disk.",
        )
    if quota > QUOTA_MAX:
        yield Problem(
            Severity.ADVICE,
            f"{name}: the {human_bytes(quota)} quota exceeds {human_bytes(QUOTA_MAX)}.",
            "A member with this much data is slow to start. Store less data in this cluster.",
        )


def _growth_problems(
    before: Sequence[MemberFacts], now: Sequence[MemberFacts], seconds: float
) -> Iterator[Problem]:
    """Find members that will soon be full at their current growth rate.

    Growth below GROWTH_WARNING_FRACTION of the quota is normal: every database grows between
    compactions.
    """
    for member, headroom in zip(now, headrooms(before, now, seconds), strict=True):
        soon = (
            headroom.seconds_until_full is not None
            and headroom.seconds_until_full < FULL_SOON_SECONDS
        )
        writable = headroom.left and not headroom.refuses_writes
        if soon and writable and member.in_use > GROWTH_WARNING_FRACTION * member.quota:
            yield Problem(
                Severity.WARNING,
                f"{member.endpoint} {headroom.forecast}.",
                "See which keys are growing: eskerctl space.",
            )
