"""The checks behind `eskerctl doctor`. `examine` is a pure function of the members' responses.

Each check reports once, for all the members that it applies to, with the figures of the worst.
Thresholds are those of cluster-configs/monitoring/rules.yml, which a test enforces.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from esker.analyzer import advice
from esker.analyzer.advice import (
    FULL_FRACTION,
    HISTORY_MAX,
    Severity,
)
from esker.doctor import availability
from esker.doctor.facts import Headroom, MemberFacts, headroom
from esker.doctor.problems import Check, Members, Problem, count_of, endpoints_of
from esker.node.net.tls_expiry import CRITICAL_SECONDS, WARNING_SECONDS, format_time
from esker.node.runtime.quantile import quantile, since
from esker.objects.units import human_bytes, human_duration

PREFIX_FULL_FRACTION = 0.8
LAG_MAX = 1000
SLOW_FSYNC_SECONDS = 0.1
BUSY_CORES = 1 / 3
BUSY_SECONDS_MIN = 2.0
"""In a shorter time, the work that `doctor` causes could make a member look busy."""
QUOTA_MAX = 8 << 30
"""etcd's recommended maximum. Above it, a member takes minutes to start."""

Samples = Sequence[tuple[MemberFacts, MemberFacts]]
"""Each member's earlier and current sample."""


def _responding(before: Members, now: Members) -> Samples:
    pairs = zip(before, now, strict=True)
    return [(new if old.error else old, new) for old, new in pairs if not new.error]


def headrooms(before: Members, now: Members) -> list[Headroom]:
    """Return each reachable member's headroom. Both samples list the members in the same order."""
    return [headroom(old, new) for old, new in _responding(before, now)]


def examine(
    before: Members,
    now: Members,
    *,
    own_certificates: Mapping[str, float],
    unix_time: float,
    clusters: Sequence[Sequence[str]] = (),
    unlisted: Members = (),
) -> list[Problem]:
    """Return the problems, most urgent first. `own_certificates` are eskerctl's, by flag.
    `clusters` has the endpoints that respond, grouped by the cluster that they belong to.
    `unlisted` are the endpoints at which no member of the list was found.
    """
    samples = _responding(before, now)
    running = [member for _, member in samples]
    problems = [
        *availability.examine(now, unlisted, clusters),
        *_corruption(running),
        *_space(running, headrooms(before, now)),
        *_quotas(running),
        *_prefix_quotas(running),
        *_history(running),
        *_replicas(running),
        *_slow_disks(samples),
        *_not_compiled(samples),
        *_certificates(now, own_certificates, unix_time),
    ]
    return sorted(problems, key=lambda problem: problem.severity.value)


def _corruption(members: Members) -> Iterator[Problem]:
    hashes = defaultdict(set)
    for member in members:
        if member.compact_revision is not None:
            hashes[member.hash_revision, member.compact_revision].add(member.hash)
    solution = "Find the member that diverged (`eskerctl endpoint hashkv --cluster`) and replace it"
    if any("CORRUPT" in member.alarms for member in members):
        what = "The CORRUPT alarm is active: a member's data differs from the others'."
        solution += ". If the alarm remains, run `eskerctl alarm disarm`."
        yield Problem(Check.CORRUPTION, Severity.CRITICAL, what, solution)
    elif any(len(found) > 1 for found in hashes.values()):
        what = "Members have different data at the same revision."
        yield Problem(Check.CORRUPTION, Severity.CRITICAL, what, f"{solution}.")


def _space(members: Members, rooms: Sequence[Headroom]) -> Iterator[Problem]:
    """Report only the furthest stage on the way to a full database: they share their remedy."""
    limited = sorted((m for m in members if m.quota), key=lambda m: -m.quota_usage / m.quota)
    crowded = [member for member in limited if member.quota_usage > _full_bytes(member)]
    nearly_full = [member for member in crowded if member.in_use > _full_bytes(member)]
    soon = [
        (room.seconds_until_full, room, member)
        for room, member in zip(rooms, members, strict=True)
        if room.left and room.seconds_until_full is not None
        if advice.forecast_severity(room.seconds_until_full).needs_operator
    ]
    if any("NOSPACE" in member.alarms for member in members):
        what = "The NOSPACE alarm is active. Writes are rejected"
        what += f": {_usage(limited[0])}." if limited else "."
        solution = _make_room((limited or members)[0])
        if limited and not crowded:
            solution = "There is room now. If the alarm stays, run `eskerctl alarm disarm`."
        yield Problem(
            Check.FULL, Severity.CRITICAL, what, solution, endpoints_of(crowded or members)
        )
        return
    if nearly_full:
        what = f"The database is nearly full: {_usage(nearly_full[0])}."
        what += f" It {min(soon)[1].forecast}." if soon else ""
        solution = _make_room(nearly_full[0])
        yield Problem(
            Check.NEARLY_FULL, Severity.CRITICAL, what, solution, endpoints_of(nearly_full)
        )
        return
    if soon:
        seconds, room, member = min(soon)
        yield Problem(
            Check.FULL_SOON,
            advice.forecast_severity(seconds),
            f"The database {room.forecast}.",
            _stop_growth(member, room),
            endpoints_of(each for _, each, _ in soon),
        )
    yield from _fragmented(members, crowded)


def _full_bytes(member: MemberFacts) -> float:
    return member.quota * FULL_FRACTION + member.reclaimable


def _usage(member: MemberFacts) -> str:
    subject, used = "the data" if member.is_esker else "the file", human_bytes(member.quota_usage)
    return f"{subject} uses {used} of the {human_bytes(member.quota)} quota"


def _make_room(member: MemberFacts) -> str:
    raise_quota = _raise_quota(member)
    if member.compacts_by_space:
        return (
            "History is compacted automatically, within seconds. If the database stays full, live"
            f" data fills it: {raise_quota}. `eskerctl space` shows whose it is."
        )
    return (
        "Run `eskerctl space` to see what fills it, and `eskerctl space recover` to drop old"
        f" history. If that is not enough, {raise_quota}."
    )


def _raise_quota(member: MemberFacts) -> str:
    return advice.raise_quota(is_esker=member.is_esker, quota=max(member.quota, member.in_use))


def _stop_growth(member: MemberFacts, room: Headroom) -> str:
    if member.compacts_by_space or 2 * room.live_growth_per_second > room.growth_per_second:
        return (
            "New keys are filling it, so compaction will not help. Find their writer with"
            f" `eskerctl space` and fix it, or {_raise_quota(member)}."
        )
    return f"Most of the growth is history; `eskerctl space` shows whose. {_compact(member)}"


def _compact(member: MemberFacts) -> str:
    then = advice.keep_compacted(
        is_esker=member.is_esker,
        auto_compaction=member.auto_compaction,
        was_compacted=member.is_compacted,
    )
    return f"Compact now with `eskerctl space recover`, and {then}."


def _fragmented(members: Members, crowded: Members) -> Iterator[Problem]:
    """`crowded` are etcd members whose file nears the quota, although their data does not."""
    sparse = crowded or [
        each for each in members if advice.is_fragmented(size=each.size, in_use=each.in_use)
    ]
    if not sparse:
        return
    worst = max(sparse, key=lambda member: member.size - member.in_use)
    free, size = human_bytes(worst.size - worst.in_use), human_bytes(worst.size)
    if worst.compacts_by_space:
        solution = "A member defragments itself once it is quiet. `eskerctl defrag` does it now."
    else:
        solution = f"To shrink the file, {advice.defragment(is_esker=worst.is_esker)}."
    yield Problem(
        Check.FRAGMENTED,
        Severity.WARNING if crowded else Severity.ADVICE,
        f"{free} of the {size} file is free" + (f", but {_usage(worst)}." if crowded else "."),
        solution,
        endpoints_of(sparse),
    )


def _quotas(members: Members) -> Iterator[Problem]:
    """The first member to reach its quota stops the writes of all."""
    known = sorted((each for each in members if each.quota), key=lambda each: each.quota)
    if known and (smallest := known[0].quota) < (largest := known[-1].quota):
        solution = f"Restart each member with the same --quota-backend-bytes, such as {largest}."
        if all(member.is_esker for member in members):
            solution = f"Set one quota for all, as with `eskerctl quota {largest}`."
        yield Problem(
            Check.QUOTAS_DIFFER,
            Severity.WARNING,
            f"The members' quotas range from {human_bytes(smallest)} to {human_bytes(largest)}, and"
            " the smallest can stop all writes.",
            solution,
            endpoints_of(each for each in known if each.quota < largest),
        )


def _prefix_quotas(members: Members) -> Iterator[Problem]:
    """Report each prefix by its tighter limit. Usage is replicated, so one member suffices."""
    limits = max(members, key=lambda member: member.applied).prefix_limits if members else ()
    tightest = {each.prefix: each for each in sorted(limits, key=lambda e: e.used / e.limit)}
    for prefix, unit, used, limit in sorted(tightest.values()):
        if used <= PREFIX_FULL_FRACTION * limit:
            continue
        usage = f"{used:,} of its {limit:,} keys"
        if unit == "bytes":
            usage = f"{human_bytes(used)} of its {human_bytes(limit)}"
        yield Problem(
            Check.PREFIX_QUOTA,
            Severity.WARNING,
            f"The prefix {prefix} uses {usage}. Writes that exceed this quota are rejected.",
            "Find its writer with `eskerctl top`, and have it store less. Or raise the limit with"
            " `eskerctl quota set`.",
        )


def _history(members: Members) -> Iterator[Problem]:
    # A member that compacts by space may keep any number of revisions, as long as they fit.
    hoarding = [
        (member.revision - member.compact_revision, member)
        for member in members
        if member.compact_revision is not None and not member.compacts_by_space
        if member.revision - member.compact_revision > HISTORY_MAX
    ]
    if hoarding:
        revisions, worst = max(hoarding)
        what = f"{revisions:,} revisions have accumulated since the last compaction."
        affected = endpoints_of(member for _, member in hoarding)
        yield Problem(Check.HISTORY, Severity.WARNING, what, _compact(worst), affected)
    elif off := [member for member in members if member.auto_compaction is False]:
        # A past compaction may have been a single one, as by `eskerctl space recover`.
        yield Problem(
            Check.COMPACTION_OFF,
            Severity.ADVICE,
            f"Auto-compaction is disabled on {len(off)} of {len(members)} members,"
            " so history can fill the database.",
            "Remove the --auto-compaction-* flags, unless a client such as Kubernetes compacts.",
            endpoints_of(off),
        )
    if large := [member for member in members if member.quota > QUOTA_MAX]:
        yield Problem(
            Check.LARGE_QUOTA,
            Severity.ADVICE,
            f"The {human_bytes(large[0].quota)} quota exceeds {human_bytes(QUOTA_MAX)}.",
            "A member with this much data is slow to start. Store less data in this cluster.",
            endpoints_of(large),
        )


def _replicas(members: Members) -> Iterator[Problem]:
    newest = max((member.applied for member in members), default=0)
    if lagging := [each for each in members if each.leader and newest - each.applied > LAG_MAX]:
        lag = newest - min(each.applied for each in lagging)
        yield Problem(
            Check.LAG,
            Severity.WARNING,
            f"{count_of(lagging)} up to {lag:,} entries behind.",
            "A member that has just started catches up. Otherwise check its CPU, disk and network.",
            endpoints_of(lagging),
        )
    if len(versions := sorted({member.version for member in members})) > 1:
        what = f"Members are running different versions: {', '.join(versions)}."
        yield Problem(Check.MIXED_VERSIONS, Severity.ADVICE, what, "Finish the upgrade.")


def _slow_disks(samples: Samples) -> Iterator[Problem]:
    """Judge by the p99 since the member started. That hides a disk that has become slow only
    recently, so also judge by the median between the samples, which are too close for a p99.
    """
    slow = []
    for before, now in samples:
        median = quantile(0.5, since(before.fsyncs, now.fsyncs), count_min=3) or 0
        p99 = quantile(0.99, now.fsyncs, count_min=100) or 0
        if median > SLOW_FSYNC_SECONDS:
            slow.append((median, "Median WAL fsync latency is {:.0f} ms right now.", now))
        elif p99 > SLOW_FSYNC_SECONDS:
            slow.append((p99, "p99 WAL fsync latency is {:.0f} ms since startup.", now))
    if slow:
        seconds, what, _ = max(slow)
        yield Problem(
            Check.SLOW_DISK,
            Severity.WARNING,
            what.format(seconds * 1e3),
            "Every write waits for an fsync. Put the WAL on a faster disk (--wal-dir), or move"
            " other workloads off this one.",
            endpoints_of(member for _, _, member in slow),
        )


def _not_compiled(samples: Samples) -> Iterator[Problem]:
    busy = {}
    for before, now in samples:
        seconds = now.sampled - before.sampled
        if before.is_interpreted and now.is_interpreted and seconds >= BUSY_SECONDS_MIN:
            cores = (now.cpu_seconds - before.cpu_seconds) / seconds
            if cores > BUSY_CORES:
                busy[now.endpoint] = cores
    if busy:
        yield Problem(
            Check.NOT_COMPILED,
            Severity.ADVICE,
            f"esker uses {max(busy.values()):.0%} of a core, and is not compiled.",
            "The compiled build needs about a third less CPU. Use the image, or install a C"
            " compiler and run `ESKER_COMPILE=1 pip install .` in esker's source, with the member's"
            " pip. Then restart one member at a time.",
            list(busy),
        )


def _certificates(members: Members, own: Mapping[str, float], now: float) -> Iterator[Problem]:
    expiring = defaultdict(list)
    for member in members:
        for flag, end in member.certificates.items():
            if end - now < WARNING_SECONDS:
                expiring[flag].append((end, member))
    is_esker = any(member.is_esker for member in members)
    for flag, found in expiring.items():
        solution = "Renew it and replace the files. Members reload them without a restart."
        if flag.endswith("ca-file"):
            solution = "Add a new CA to this file everywhere, then reissue the certificates."
        elif not is_esker:
            solution = "Renew it and replace the files. etcd reloads them for new connections."
        affected = endpoints_of(member for _, member in found)
        yield _expiry(f"The certificate in --{flag}", min(found)[0], now, solution, affected)
    for flag, end in own.items():
        if end - now < WARNING_SECONDS:
            solution = "Renew it, also for the other clients that use this file."
            yield _expiry(f"The certificate in eskerctl's --{flag}", end, now, solution, [])


def _expiry(name: str, end: float, now: float, solution: str, members: list[str]) -> Problem:
    when = (
        f"expires in {human_duration(end - now)}"
        if end > now
        else f"expired {human_duration(now - end)} ago"
    )
    severity = Severity.CRITICAL if end - now < CRITICAL_SECONDS else Severity.WARNING
    what = f"{name} {when} ({format_time(end)})."
    return Problem(Check.CERTIFICATE, severity, what, solution, members)
