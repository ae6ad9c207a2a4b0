"""The problems that `eskerctl doctor` finds. `examine` is a pure function of the members'
answers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from esker.node.runtime.sizes import human_bytes

FULL_SHARE = 0.8
FULL_SOON_SECONDS = 24 * 3600.0
GROWN_SHARE = 0.55
"""By default, a member of esker begins to compact when half of its quota is in use."""
FREE_SHARE = 0.5
FREE_BYTES = 64 << 20
"""A smaller file is not worth a defragmentation."""
BEHIND_MAX = 1000
HISTORY_MAX = 1_000_000
"""Revisions after the last compaction. With automatic compaction, most clusters have fewer."""
SLOW_SYNC_SECONDS = 0.025
QUOTA_MAX = 8 << 30
"""etcd recommends no larger quota: the start of a member then takes minutes."""


class Severity(Enum):
    """How urgent a problem is. An ADVICE needs no operator today."""

    CRITICAL = 0
    WARNING = 1
    ADVICE = 2

    @property
    def needs_operator(self) -> bool:
        return self is not Severity.ADVICE


class Problem(NamedTuple):
    """A problem with its figures (`what`), and the command or the setting that solves it."""

    severity: Severity
    what: str
    solution: str


class MemberFacts(NamedTuple):
    """The answers of one member. Sizes are in bytes. `error` is set if the member did not answer.

    - `hash`: the hash of the history from `compact_revision` to `hash_revision`. If the member did
      not tell it, `compact_revision` is None.
    - `quota`: 0 if the member has no quota, or did not tell it.
    - `sync_seconds`: 99 % of the syncs of its log took at most this time; 0 if unknown.
    - `keeps_all_history`: its automatic compaction is off. etcd does not tell this.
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
    sync_seconds: float = 0.0
    alarms: tuple[str, ...] = ()
    keeps_all_history: bool = False

    @property
    def counted(self) -> int:
        """The bytes that the quota counts: the data in use for esker, the whole file for etcd."""
        return self.in_use if self.is_esker else self.size


class Headroom(NamedTuple):
    """The room that a member has below its quota. Sizes are in bytes.

    - `left`: None if no quota is known.
    - `seconds_until_full`: None if no quota is known, or if the data do not grow.
    - `refuses_writes`: the alarm NOSPACE is active, so clients cannot use the room that is left.
    """

    endpoint: str
    quota: int
    left: int | None
    growth_per_second: int
    seconds_until_full: int | None
    refuses_writes: bool

    @property
    def forecast(self) -> str:
        """The growth in words, as the end of a sentence about the database."""
        if self.left == 0:
            return "is full"
        if self.refuses_writes:
            return "refuses writes until the alarm is disarmed"
        if self.seconds_until_full is None:
            return "does not grow"
        growth, time = human_bytes(self.growth_per_second), _duration(self.seconds_until_full)
        return f"grows by {growth} per second, and is full in about {time}"


def _duration(seconds: int) -> str:
    """Return a time in the largest unit that fits.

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
    """Return the headroom of each member that answers. `before` is the state `seconds` earlier."""
    earlier = {member.endpoint: member for member in before if not member.error}
    return [
        _headroom(earlier.get(member.endpoint, member), member, seconds)
        for member in now
        if not member.error
    ]


def _headroom(before: MemberFacts, now: MemberFacts, seconds: float) -> Headroom:
    growth = max(0, round((now.in_use - before.in_use) / seconds))
    refuses = "NOSPACE" in now.alarms
    if not now.quota:
        return Headroom(now.endpoint, 0, None, growth, None, refuses)
    if now.counted >= now.quota:
        return Headroom(now.endpoint, now.quota, 0, growth, 0, refuses)
    # The time depends on the data in use also for etcd, because new data fill the free pages before
    # the file grows.
    until_full = (now.quota - now.in_use) // growth if growth else None
    return Headroom(now.endpoint, now.quota, now.quota - now.counted, growth, until_full, refuses)


def examine(
    before: Sequence[MemberFacts], now: Sequence[MemberFacts], seconds: float
) -> list[Problem]:
    """Return the problems, the most urgent first. `before` is the state `seconds` earlier."""
    running = [member for member in now if not member.error]
    problems = [
        *_away(now),
        *(_cluster(running) if running else ()),
        *(problem for member in running for problem in _member(member)),
        *_growth(before, running, seconds),
    ]
    return sorted(problems, key=lambda problem: problem.severity.value)


def _away(members: Sequence[MemberFacts]) -> Iterator[Problem]:
    away = [member for member in members if member.error]
    majority = len(members) // 2 + 1
    for member in away:
        lost = len(members) - len(away) < majority
        yield Problem(
            Severity.CRITICAL if lost else Severity.WARNING,
            f"{member.endpoint} does not answer: {member.error}",
            "Start this member again, or replace it: eskerctl member replace.",
        )
    if len(members) == 2:
        yield Problem(
            Severity.WARNING,
            "A cluster with two members stops as soon as one of them stops.",
            "Add a third member: eskerctl member add.",
        )


def _cluster(members: Sequence[MemberFacts]) -> Iterator[Problem]:
    for alarm in sorted({alarm for member in members for alarm in member.alarms}):
        solution = "eskerctl space recover" if alarm == "NOSPACE" else "eskerctl endpoint hashkv"
        yield Problem(Severity.CRITICAL, f"The alarm {alarm} is active.", f"Run `{solution}`.")
    if not all(member.leader for member in members):
        yield Problem(
            Severity.CRITICAL,
            "A member knows no leader, so it refuses writes.",
            "Look for members that are stopped or cut off: eskerctl endpoint status --cluster.",
        )
    newest = max(members, key=lambda member: member.applied)
    for member in members:
        if (behind := newest.applied - member.applied) > BEHIND_MAX:
            yield Problem(
                Severity.WARNING,
                f"{member.endpoint} is {behind:,} entries behind {newest.endpoint}.",
                "Look at the load, the disk and the network of this member.",
            )
    hashes = defaultdict(set)
    for member in members:
        if member.compact_revision is not None:
            hashes[member.hash_revision, member.compact_revision].add(member.hash)
    if any(len(found) > 1 for found in hashes.values()):
        yield Problem(
            Severity.CRITICAL,
            "The members have different data at the same revision.",
            "Find the member that differs (eskerctl endpoint hashkv --cluster), and replace it.",
        )
    if keeping := sum(member.keeps_all_history for member in members):
        yield Problem(
            Severity.ADVICE,
            f"Automatic compaction is off on {keeping} of {len(members)} members,"
            " so history can fill the database.",
            "Remove the flags --auto-compaction-*, unless a client such as Kubernetes compacts.",
        )
    versions = sorted({member.version for member in members})
    if len(versions) > 1:
        yield Problem(
            Severity.ADVICE,
            f"The members run different versions: {', '.join(versions)}.",
            "Finish the upgrade.",
        )


def _member(member: MemberFacts) -> Iterator[Problem]:
    quota, name = member.quota, member.endpoint
    if quota and member.counted > FULL_SHARE * quota:
        subject = "the data take" if member.is_esker else "the file takes"
        yield Problem(
            Severity.CRITICAL if member.counted > 0.95 * quota else Severity.WARNING,
            f"{name}: {subject} {human_bytes(member.counted)} of the quota ({human_bytes(quota)}).",
            "See what fills it with `eskerctl space`. Free the history with `eskerctl space"
            " recover`. If this is not enough, delete keys, or raise the quota.",
        )
    free = member.size - member.in_use
    if free > FREE_BYTES and free > FREE_SHARE * member.size:
        yield Problem(
            Severity.ADVICE,
            f"{name}: {human_bytes(free)} of {human_bytes(member.size)} in the file are free.",
            f"Return them to the disk: eskerctl defrag --endpoints={name}.",
        )
    compacted = member.compact_revision
    if compacted is not None and (old := member.revision - compacted) > HISTORY_MAX:
        yield Problem(
            Severity.WARNING,
            f"{name} has {old:,} revisions of history that were not compacted.",
            "Set --auto-compaction-retention, and compact now: eskerctl space recover.",
        )
    if member.sync_seconds > SLOW_SYNC_SECONDS:
        yield Problem(
            Severity.WARNING,
            f"{name}: 1 % of the syncs of the log take {member.sync_seconds * 1e3:.0f} ms or more.",
            "Each write waits for a sync. Use a faster disk, or one without other programs.",
        )
    if quota > QUOTA_MAX:
        yield Problem(
            Severity.ADVICE,
            f"{name}: the quota of {human_bytes(quota)} is above {human_bytes(QUOTA_MAX)}.",
            "A member with so much data starts slowly. Keep less data in this cluster.",
        )


def _growth(
    before: Sequence[MemberFacts], now: Sequence[MemberFacts], seconds: float
) -> Iterator[Problem]:
    """Find members that will soon be full if they continue to grow like now.

    Below GROWN_SHARE of the quota, growth is no problem: every database grows until its next
    compaction.
    """
    for member, room in zip(now, headrooms(before, now, seconds), strict=True):
        soon = room.seconds_until_full is not None and room.seconds_until_full < FULL_SOON_SECONDS
        writable = room.left and not room.refuses_writes
        if soon and writable and member.in_use > GROWN_SHARE * member.quota:
            yield Problem(
                Severity.WARNING,
                f"{member.endpoint} {room.forecast}.",
                "See which keys grow: eskerctl space.",
            )
