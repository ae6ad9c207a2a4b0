"""The rules about history. Each returns a finding, or None if it does not apply.

Every write leaves history, and compaction is the remedy for that. Clocks, heartbeats, counters and
locks are how etcd is meant to be used, so a client is at fault only if its writes are wasteful.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Hashable, Iterator

from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, Finding, counted
from esker.analyzer.groups import BUSY_REVISIONS, HOT_REVISIONS, Group, Habit
from esker.analyzer.rewrites import Flapping, Rewrites
from esker.analyzer.verdict import percent
from esker.analyzer.wording import origins, subject
from esker.objects.changes import listed
from esker.objects.units import human_bytes

WASTE_BYTES_MIN = 500_000
"""Less history than this has no culprit, unless it matters against the quota."""
WASTE_WRITES_MIN = 100
"""Writes per key that make a hot loop, even though compaction bounds its history. The Kubernetes
API server keeps five to ten minutes.
"""
HUGE_BYTES = 16_000_000
"""With this much history, fewer writes per key do."""
REWRITTEN_PUTS, REWRITTEN_PUTS_IF_LARGE = 8, 3
"""Puts per key from which updates count as rewriting; fewer if they matter against the quota."""
LARGE_BYTES = 16 << 10


def _is_much(group: Group, database: Database) -> bool:
    size = database.history_of(group)
    return size >= WASTE_BYTES_MIN or database.file.matters(size)


def _is_worth_fixing(group: Group, database: Database) -> bool:
    """Return whether wasteful writes leave enough history to bother their client."""
    total, history = group.total, database.history_of(group)
    if _fills_database(group, database):
        return True
    if not _is_much(group, database) or total.revisions < WASTE_WRITES_MIN:
        return False
    is_huge = history >= HUGE_BYTES or database.file.matters(history)
    is_hot = total.revisions >= (HOT_REVISIONS if is_huge else WASTE_WRITES_MIN) * total.keys
    return is_hot or not database.file.is_compacted


def _fills_database(group: Group, database: Database) -> bool:
    return database.file.is_full and database.file.matters(group.total.old_size)


def _outruns_compaction(group: Group, database: Database) -> bool:
    return _fills_database(group, database) and database.file.is_compacted


def _is_rewritten(group: Group, database: Database) -> bool:
    total = group.total
    matters = total.live_size and database.file.matters(total.old_size)
    puts_min = REWRITTEN_PUTS_IF_LARGE if matters else REWRITTEN_PUTS
    return group.habit is not Habit.LOOPING and total.puts >= puts_min * total.keys


def _place(group: Group) -> Hashable:
    """Return the resource of Kubernetes objects, or else the first segment: the application."""
    if group.objects:
        return group.objects[0].resource
    return re.split(rb"(?<=.)[/:]", next(group.names()), maxsplit=1)[0]


def _evidence(group: Group, database: Database) -> Iterator[str]:
    """Rows have no timestamps, so the rate is a fraction of all revisions."""
    total = group.total
    share = percent(total.revisions, database.total.revisions)
    each = total.size // max(1, total.puts)
    yield f"That is {share} of all revisions, at {human_bytes(each)} per write."
    yield from origins(group)


def patroni(group: Group, database: Database) -> Finding | None:
    if group.objects or not _is_rewritten(group, database):
        return None
    positions = {"xlog_location", "optime"}.intersection(database.rewrites(group).fields)
    if not positions:
        return None
    return Finding(
        Cause.HEARTBEAT,
        f"{subject(group, database)}: Patroni published its WAL position"
        f" ({listed(sorted(positions))}) {counted(group.total.puts, 'time')}, as designed.",
        normal=True,
        kin=("Patroni", _place(group)),
    )


def heartbeat(group: Group, database: Database) -> Finding | None:
    """Kubernetes' Leases, and the status that kubelets report."""
    if group.habit is Habit.GONE or group.total.puts < 2 * group.total.keys:
        return None
    if group.kind == "Node":
        rewrites = database.rewrites(group)
        is_periodic = all(each.endswith("lastHeartbeatTime") for each in rewrites.fields)
        is_heartbeat = is_periodic and rewrites.writers in ([], ["kubelet"], ["k3s"])
    else:
        is_heartbeat = bool(group.usual(lambda facts: facts.is_heartbeat))
    if not is_heartbeat:
        return None
    text = f"{subject(group, database)}: renewed {counted(group.total.puts, 'time')}, as designed."
    return Finding(Cause.HEARTBEAT, text, normal=True, kin=_place(group))


RETURNS_PER_POD_MIN = 1.5
"""A Pod's readiness goes back to an earlier state once in every life: when it stops."""


def readiness(group: Group, database: Database) -> Finding | None:
    total = group.total
    if group.kind != "Pod" or total.puts < BUSY_REVISIONS * total.keys or not total.live_size:
        return None
    rewrites = database.rewrites(group)
    returns = rewrites.returns("status.conditions[Ready].status")
    if returns < RETURNS_PER_POD_MIN * max(1, rewrites.keys):
        return None
    namespace, _, pod = group.objects[0].name.rpartition("/")
    crashes = any(each.endswith("restartCount") for each in rewrites.fields)
    command = shlex.join(["kubectl", "describe", "pod", "-n", namespace, pod])
    where = "why their containers restart" if crashes else "their readiness probe"
    return Finding(
        Cause.READINESS,
        f"The readiness of {subject(group, database)} flaps ({counted(total.puts, 'write')}).",
        f"Look at {where}, starting with `{command}`.",
        normal=not _is_much(group, database),
        kin=_place(group),
    )


def fight(group: Group, database: Database) -> Finding | None:
    """Two Kubernetes field managers keep undoing each other's change."""
    if not _is_rewritten(group, database):
        return None
    flapping = database.rewrites(group).flapping()
    if not flapping or len(flapping.writers) < 2:
        return None
    writes = round((group.total.puts - group.total.keys) * flapping.share)
    if writes < HOT_REVISIONS * group.total.keys:
        return None
    details = [" <-> ".join(flapping.values)] if flapping.values else []
    details.append(("" if flapping.share == 1 else "about ") + counted(writes, "write"))
    return Finding(
        Cause.FIGHT,
        f"{listed(flapping.writers)} are fighting over {flapping.field} of"
        f" {subject(group, database)} ({', '.join(details)}).",
        "Decide which of them owns the field, and configure the rest to leave it alone.",
        list(_evidence(group, database)),
        normal=not _is_much(group, database),
        kin=(_place(group), flapping.field, *flapping.writers),
    )


_CONTROLLER_MANAGERS = ["kube-controller-manager"], ["k3s"]
"""They only report what Pods and other objects do, so they are never the cause."""
GROWTH_BYTES_MIN = 8
"""A value that grows by less with each write may just have counters that gain digits."""
REORDERED_SHARE = 0.1
"""A random order of a few fields is often the same as before, so this fraction is enough."""


def rewritten(group: Group, database: Database) -> Finding | None:
    """The same keys are written again and again."""
    if not _is_rewritten(group, database):
        return None
    rewrites, total = database.rewrites(group), group.total
    is_large = total.size >= LARGE_BYTES * total.revisions
    cause, what, remedy = _change(rewrites, is_large=is_large)
    name, times = subject(group, database), counted(total.puts, "time")
    if rewrites.writers:
        text = f"{listed(rewrites.writers)} wrote {name} {times}; {what}."
    else:
        text = f"{name}: written {times}; {what}."
    evidence = list(_evidence(group, database))
    if rewrites.growth > GROWTH_BYTES_MIN * rewrites.compared:
        growth = human_bytes(rewrites.growth // rewrites.compared)
        evidence.append(f"The value grows by about {growth} with each write.")
    if not total.live_size:
        evidence.append(f"{'It has' if total.keys == 1 else 'They have'} been deleted since.")

    fields, is_narrow = rewrites.fields, rewrites.is_narrow
    if rewrites.writers in _CONTROLLER_MANAGERS or group.kind == "Event":
        is_wasteful = False
        remedy = "Find out what keeps changing about the objects that it reports on."
    elif group.objects:  # Kubernetes has Leases for heartbeats, but objects have life cycles.
        is_wasteful = is_narrow or total.puts >= HOT_REVISIONS * total.keys
    else:
        is_wasteful = cause is Cause.REORDERED or (
            is_large and (is_narrow or cause is Cause.UNCHANGED)
        )
    is_culprit = is_wasteful and _is_worth_fixing(group, database)
    return Finding(
        cause,
        text,
        remedy,
        evidence,
        normal=not (is_culprit or _outruns_compaction(group, database)),
        kin=(_place(group), frozenset(fields if is_narrow else ()), frozenset(rewrites.writers)),
    )


def _change(rewrites: Rewrites, *, is_large: bool) -> tuple[Cause, str, str]:
    """Return the cause, what changes from one revision to the next, and the remedy."""
    who = listed(rewrites.writers) or "the client"
    if 2 * (rewrites.unchanged + rewrites.reordered) > rewrites.compared:
        if rewrites.reordered > REORDERED_SHARE * rewrites.compared:
            remedy = (
                f"If the order has no meaning, have {who} sort, and skip writes that are equal."
            )
            return Cause.REORDERED, f"only {rewrites.reordered_part} changed", remedy
        remedy = f"Unless something waits for these writes, have {who} skip those that are equal."
        how = "stayed" if rewrites.unchanged == rewrites.compared else "mostly stayed"
        return Cause.UNCHANGED, f"the value {how} the same", remedy
    if flapping := rewrites.flapping():
        remedy = "Look for clients that overwrite each other, or for a flapping state."
        return Cause.ALTERNATING, _alternation(flapping), remedy
    remedy = f"If possible, have {who} write less often, or move what changes to a small value."
    if fields := rewrites.fields:
        how = "only" if rewrites.is_narrow else "mostly"
        what = f"{how} {listed(fields)} changed"
    elif rewrites.formats["encrypted"]:
        what = "the values are encrypted, so the fields and the writer are unknown"
        remedy = "Find the writer in the API server's audit log or the object's managedFields."
    else:
        what = "the value changed each time"
    return Cause.LARGE if is_large else Cause.HOT, what, remedy


def _alternation(flapping: Flapping) -> str:
    if flapping.field.endswith("[]"):
        return f"items of {flapping.field.removesuffix('[]')} come and go"
    values = listed(flapping.values) or "a few values"
    return f"{flapping.field or 'it'} alternates between {values}"


ATTEMPTS_MIN = 500
_IS_LOCK_KEY = re.compile(rb"/[0-9a-f]{9,16}$").search
"""Matches the keys of etcd's lock and election recipes: a prefix followed by a lease ID."""


def _is_lock(group: Group) -> bool:
    return bool(group.total.lease and _IS_LOCK_KEY(next(group.names())))


def polled_lock(group: Group, database: Database) -> Finding | None:
    """A client tries a lock again and again, while another one holds it all the time."""
    total = group.total
    if total.deletes < ATTEMPTS_MIN or not _is_lock(group):
        return None
    lock = next(group.names()).rpartition(b"/")[0] + b"/"
    if not any(each.live_size and each.last < total.first for _, each in database.under(lock)):
        return None
    ttl = database.file.leases.get(total.lease)
    state = "ended" if ttl is None else f"TTL {ttl} s"
    return Finding(
        Cause.LOOP,
        _loop_text(group, database),
        "Another client held this lock throughout, so have waiters watch it instead of retrying.",
        [*_evidence(group, database), f"The writer used lease {total.lease:x} ({state})."],
        normal=database.file.is_compacted and not _outruns_compaction(group, database),
        kin=lock,
    )


def loop(group: Group, database: Database) -> Finding | None:
    """The same keys are created and deleted again and again, as every lock is."""
    if group.habit is not Habit.LOOPING and not (group.habit is Habit.GONE and _is_lock(group)):
        return None
    evidence = list(_evidence(group, database))
    if creator := group.common(lambda facts: facts.creator):
        evidence.append(f"The creator is {creator}.")
    if group.objects:
        remedy = "Look for one controller that deletes what another one creates."
    else:
        remedy = "Find out why the client does this so often."
    # A StatefulSet's Pods keep their names when they are replaced.
    is_wasteful = group.objects and group.total.deletes >= HOT_REVISIONS * group.total.keys
    is_culprit = is_wasteful and _is_worth_fixing(group, database)
    return Finding(
        Cause.LOOP,
        _loop_text(group, database),
        remedy,
        evidence,
        normal=not (is_culprit or _outruns_compaction(group, database)),
        kin=(_place(group), creator),
    )


def _loop_text(group: Group, database: Database) -> str:
    total = group.total
    created = total.deletes + sum(each.keys for _, each in group.keys if each.live_size)
    created = min(created, total.puts)  # Compaction may have removed the first put.
    updates = f", with {counted(total.puts - created, 'update')}" if total.puts > created else ""
    return (
        f"{subject(group, database)}: created {counted(created, 'time')}"
        f" and deleted {counted(total.deletes, 'time')}{updates}."
    )


def deleted(group: Group, database: Database) -> Finding | None:
    if group.habit is not Habit.GONE:
        return None
    evidence = list(origins(group))
    if creator := group.common(lambda facts: facts.creator):
        evidence.append(f"{creator} created them.")
    return Finding(
        Cause.DELETED,
        f"{subject(group, database)}: deleted, but stored until the next compaction.",
        "If they keep coming, find out why their client creates so many.",
        evidence,
        normal=not _outruns_compaction(group, database),
        kin=None if group.objects else group.prefix,
    )


def uncompacted(group: Group, database: Database) -> Finding | None:
    total = group.total
    if 2 * total.old_size <= total.size or database.file.matters(total.live_size):
        return None
    text = f"{subject(group, database)}: {counted(total.puts, 'write')}, with no unusual pattern."
    return Finding(Cause.NOT_COMPACTED, text, normal=True)
