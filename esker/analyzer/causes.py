"""Judges each group of keys: what it is, why it is large, and what to do about it.

Every group gets a finding. One that is too small to matter, or that looks as it should, is marked
as normal, so a healthy database is explained without accusing anyone.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator
from functools import cache

from esker.analyzer.findings import (
    DELETE_OR_RAISE,
    NO_ACTION,
    Cause,
    FileFacts,
    Finding,
    counted,
)
from esker.analyzer.groups import Group, Habit, combined, find_groups, objects_in, shape
from esker.analyzer.kubernetes import HELM, ObjectFacts, pile_remedy, plural
from esker.analyzer.prefixes import Keys
from esker.analyzer.rewrites import Flapping, Rewrites
from esker.analyzer.samples import Samples
from esker.analyzer.wording import application_hint, origins, subject
from esker.node.runtime.durations import human_duration
from esker.node.runtime.sizes import human_bytes
from esker.objects.changes import listed

OLD_REVISIONS_MIN = 100
OLD_BYTES_MIN = 1 << 20
"""A history below both of these thresholds is too small to have a culprit."""
REWRITTEN_PUTS = 8
"""Puts per key from which updates count as rewriting. Large values need only three."""
LARGE_BYTES = 32 << 10
DOMINANT_SHARE = 0.25
"""Live keys that look ordinary are a cause only with this fraction of all row bytes."""
DELETED_SHARE = 0.15
"""Up to this fraction, deleted keys are the usual turnover between two compactions."""
PILE_KEYS, PILE_BYTES, MANY_KEYS = 100, 512 << 10, 2_000
"""Live keys without any other symptom are a pile from the first two limits, or from the third."""
KEPT_MAX = 15
"""Finished objects per owner. Helm and Deployments keep about ten by default."""
PER_OWNER_MAX = 2
"""Up to this many objects per Node or Pod are its companions, such as a Node's Lease."""
LONG_SECONDS = 24 * 3600

_IS_LOCK_KEY = re.compile(rb"/[0-9a-f]{9,16}$").search
"""Matches the keys of etcd's lock and election recipes: a prefix followed by a lease ID."""
_FIXED_POPULATIONS = frozenset(
    ("Pod", "CustomResourceDefinition", "ClusterRole", "Service", "Deployment")
)
"""Kinds that are large in many healthy clusters, as long as they are in use."""


class Judge:
    """Produces the findings about the keys of one database."""

    def __init__(self, keys: Keys, samples: Samples, file: FileFacts) -> None:
        self._keys = keys
        self._file = file
        self._total = combined(keys)
        self._objects = objects_in(samples)
        self._rewrites = cache(lambda group: Rewrites(group.names(), samples))

    def findings(self) -> list[Finding]:
        """Return findings that cover every row exactly once."""
        alike: defaultdict[Hashable, list[Group]] = defaultdict(list)
        for group in find_groups(self._keys, self._objects):
            alike[self._signature(group)].append(group)
        groups = [
            Group([item for part in parts for item in part.keys], self._objects)
            if len(parts) > 1
            else parts[0]
            for parts in alike.values()
        ]
        found = [
            self._judge(group)._replace(
                size=group.total.size,
                freed=group.total.old_size,
                prefix=group.prefix,
                writes=group.total.revisions,
                first=group.total.first,
                last=group.total.last,
            )
            for group in groups
        ]
        return found + list(self._rest(groups))

    def _signature(self, group: Group) -> Hashable:
        """Return a value that is equal for groups that the same client rewrites in the same way."""
        if not self._is_rewritten(group):
            return group
        rewrites, key = self._rewrites(group), next(group.names())
        fields, writers = sorted(rewrites.fields()[0]), sorted(rewrites.writers)
        if group.objects:
            place = group.objects[0].resource
        else:  # Without fields to compare, only neighbors are taken to be related.
            place = key[: key.find(b"/", 1) + 1] if fields else shape(key) or key
        return place, self._explain_rewrites(group).cause, *fields, None, *writers

    def _is_rewritten(self, group: Group) -> bool:
        total = group.total
        is_large = total.size >= LARGE_BYTES * total.revisions
        return group.habit is not Habit.LOOPING and total.puts >= total.keys * (
            3 if is_large else REWRITTEN_PUTS
        )

    def _judge(self, group: Group) -> Finding:
        """Return the finding of the first rule that applies. The last one always does."""
        rules = (
            self._long_leases,
            self._pile,
            self._heartbeat,
            self._rewritten,
            self._loop,
            self._deleted,
            self._uncompacted,
            self._live,
        )
        return next(finding for rule in rules if (finding := rule(group)))

    def _is_notable(self, group: Group) -> bool:
        """Return whether the group has enough history to be a culprit."""
        total = group.total
        old_revisions = total.revisions - (total.keys if total.live_size else 0)
        is_large = old_revisions >= OLD_REVISIONS_MIN or total.old_size >= OLD_BYTES_MIN
        return is_large or self._file.is_full

    # Live data

    def _long_leases(self, group: Group) -> Finding | None:
        if group.habit is not Habit.QUIET or group.total.keys < PILE_KEYS or group.objects:
            return None
        ttls = sorted(self._file.leases.get(history.lease, 0) for _, history in group.keys)
        median = ttls[len(ttls) // 2]
        if median <= LONG_SECONDS:
            return None
        return Finding(
            Cause.LEASED,
            f"{subject(group)} are kept alive by leases with a TTL of {human_duration(median)}.",
            "Grant leases with a TTL of seconds or minutes, and have the client keep them alive."
            + self._quota_advice(group),
            [self._live_share(group)],
        )

    def _pile(self, group: Group) -> Finding | None:
        """Return a finding if keys are created and never deleted."""
        if group.habit is not Habit.QUIET:
            return None
        total = group.total
        is_large = total.live_size >= DOMINANT_SHARE * self._total.size and (
            self._file.is_full or total.live_size >= PILE_BYTES or total.keys >= MANY_KEYS
        )
        if group.objects:
            example = _typical(group)
            if not _objects_pile_up(group, example, is_large=is_large):
                return None
            text, remedy = _pile_text(group, example), pile_remedy(example)
        elif is_large and total.keys >= PILE_KEYS:
            text = f"{subject(group)} pile up: {self._each(group)}."
            fix = "use shorter leases" if total.lease else "clean up or attach its keys to a lease"
            remedy = (
                application_hint(group.prefix)
                or f"Delete those that are not needed, and have the client {fix}."
            )
        else:
            return None
        evidence = [*origins(group), self._live_share(group)]
        return Finding(Cause.PILE, text, remedy + self._quota_advice(group), evidence)

    def _live(self, group: Group) -> Finding:
        total = group.total
        text = f"{subject(group)}: live data, {self._each(group)}."
        is_huge = total.live_size >= max(PILE_BYTES, 4 * LARGE_BYTES * total.keys)
        if (is_huge or self._file.is_full) and total.size >= DOMINANT_SHARE * self._total.size:
            return Finding(Cause.LIVE, text, DELETE_OR_RAISE, list(origins(group)))
        return Finding(Cause.LIVE, text, NO_ACTION, normal=True)

    def _quota_advice(self, group: Group) -> str:
        """Return a sentence with the command that stops a pile from growing, if there is one."""
        shared = group.prefix[: group.prefix.rfind(b"/") + 1] or group.prefix
        prefix = shared.decode(errors="surrogateescape")
        if self._file.is_etcd or prefix in ("", "/", "/registry/") or not prefix.isprintable():
            return ""
        if prefix.startswith(self._file.settings.limited_prefixes):
            return " A quota limits them: see `eskerctl quota`."
        live = sum(each.live_size for key, each in self._keys if key.startswith(shared))
        command = f"eskerctl quota set {shlex.quote(prefix)} {live // 10**6 + 1}MB"
        return f" To stop them from growing further: `{command}`."

    def _live_share(self, group: Group) -> str:
        total = group.total
        if 10 * total.old_size < total.size:
            return "This is live data."
        return f"{human_bytes(total.live_size)} is live data, and the rest is its history."

    def _each(self, group: Group) -> str:
        total = group.total
        return human_bytes(total.live_size // total.keys) + (" each" if total.keys > 1 else "")

    # History

    def _heartbeat(self, group: Group) -> Finding | None:
        if not self._is_heartbeat(group):
            return None
        text = f"{subject(group)}: renewed {counted(group.total.puts, 'time')}. That is normal."
        return Finding(Cause.HEARTBEAT, text, self._compact(), normal=True)

    def _is_heartbeat(self, group: Group) -> bool:
        if group.habit is Habit.GONE or group.total.puts < 2 * group.total.keys:
            return False
        if group.usual(lambda facts: facts.kind) == "Node":
            rewrites = self._rewrites(group)
            is_periodic = all(each.endswith("lastHeartbeatTime") for each in rewrites.fields()[0])
            return is_periodic and rewrites.writers in ([], ["kubelet"])
        return bool(group.usual(lambda facts: facts.is_heartbeat))

    def _rewritten(self, group: Group) -> Finding | None:
        if self._is_notable(group) and self._is_rewritten(group):
            return self._explain_rewrites(group)
        return None

    def _explain_rewrites(self, group: Group) -> Finding:
        rewrites, total = self._rewrites(group), group.total
        evidence = [self._rate(group)]
        if rewrites.growth > 8 * rewrites.compared:
            growth = human_bytes(rewrites.growth // rewrites.compared)
            evidence.append(f"The value grows by about {growth} with each write.")
        if total.keys > 1:
            evidence += origins(group)
        if not total.live_size:
            evidence.append(f"{'It has' if total.keys == 1 else 'They have'} been deleted since.")
        flapping = rewrites.flapping()
        if flapping and len(flapping.writers) > 1:
            return _fight(group, flapping)._replace(evidence=evidence)
        cause, what, remedy = _change(group, rewrites, flapping)
        times = counted(total.puts, "time")
        if rewrites.writers:
            text = f"{listed(rewrites.writers)} wrote {subject(group)} {times}; {what}."
        else:
            text = f"{subject(group)}: written {times}; {what}."
        return Finding(cause, text, application_hint(group.prefix) or remedy, evidence)

    def _loop(self, group: Group) -> Finding | None:
        total = group.total
        is_lock = group.habit is Habit.GONE and total.lease and _IS_LOCK_KEY(next(group.names()))
        if not (self._is_notable(group) and (group.habit is Habit.LOOPING or is_lock)):
            return None
        created = total.deletes + sum(each.keys for _, each in group.keys if each.live_size)
        text = f"{subject(group)}: created {counted(created, 'time')}"
        text += f" and deleted {counted(total.deletes, 'time')}."
        evidence = [self._rate(group), *origins(group)]
        if total.keys == 1 and group.objects and group.objects[0].creator:
            evidence.append(f"It was created by {group.objects[0].creator}.")
        if total.puts > created:
            evidence.append(f"That includes {counted(total.puts - created, 'update')} in between.")
        if not total.lease:
            remedy = "Find out why the client recreates it, and have it update the key instead."
            if group.objects:
                remedy = "Look for one controller that deletes what another one creates."
            return Finding(Cause.LOOP, text, remedy, evidence)
        ttl = self._file.leases.get(total.lease)
        state = "ended" if ttl is None else f"TTL {ttl} s"
        evidence.append(f"The writer used lease {total.lease:x} ({state}).")
        remedy = "If this is a lock, have waiters watch it instead of retrying in a loop."
        return Finding(Cause.LOOP, text, remedy, evidence)

    def _deleted(self, group: Group) -> Finding | None:
        if group.habit is not Habit.GONE:
            return None
        evidence = list(origins(group))
        if creator := group.usual(lambda facts: facts.creator):
            evidence.append(f"{creator} created them.")
        is_turnover = group.total.size < DELETED_SHARE * self._total.size
        return Finding(
            Cause.DELETED,
            f"{subject(group)}: deleted, but the old revisions are still stored.",
            f"A delete frees no space until the next compaction. {self._compact()}",
            evidence,
            normal=is_turnover or not self._is_notable(group),
        )

    def _uncompacted(self, group: Group) -> Finding | None:
        total = group.total
        if 2 * total.old_size <= total.size:
            return None
        text = f"{subject(group)}: {counted(total.puts, 'write')}, with no unusual pattern."
        return Finding(Cause.NOT_COMPACTED, text, self._compact(), normal=True)

    def _rate(self, group: Group) -> str:
        """Rows have no timestamps, so the rate is a fraction of all revisions."""
        total = group.total
        share = total.revisions / self._total.revisions
        each = human_bytes(total.size // max(1, total.puts))
        return f"That is {share:.0%} of all revisions, at {each} per write."

    def _compact(self) -> str:
        """Return the advice to compact, without recommending a setting that is already on."""
        file = self._file
        now = "Compact the history with `eskerctl space recover`"
        if file.settings.auto_compaction:
            return f"{now}, or leave it to auto-compaction." if file.is_full else NO_ACTION
        if file.compact_revision and file.settings.auto_compaction is None:
            return f"{now}, or wait for the next regular compaction."
        if self._objects:
            return f"{now}. The API server does so itself unless --etcd-compaction-interval is 0."
        if file.settings.auto_compaction is None and not file.is_etcd:
            return f"{now}."
        return f"{now}, and enable auto-compaction (--auto-compaction-retention)."

    def _rest(self, groups: list[Group]) -> Iterator[Finding]:
        size = self._total.size - sum(group.total.size for group in groups)
        freed = self._total.old_size - sum(group.total.old_size for group in groups)
        keys = self._total.keys - sum(group.total.keys for group in groups)
        if size:
            text = f"{counted(keys, 'other key')}, in groups too small to matter."
            remedy = self._compact() if 2 * freed > size else NO_ACTION
            yield Finding(Cause.OTHER, text, remedy, normal=True, size=size, freed=freed)


def _typical(group: Group) -> ObjectFacts:
    """Return an object with the most common state, creator and kind of owner."""

    def traits(facts: ObjectFacts) -> Hashable:
        return facts.state, facts.creator, facts.owner.kind, facts.has_ttl

    usual = group.tally(traits)[0][0]
    return next(facts for facts in group.objects if traits(facts) == usual)


def _objects_pile_up(group: Group, example: ObjectFacts, *, is_large: bool) -> bool:
    keys = group.total.keys
    if example.state or example.owner.kind == HELM:
        per_owner = group.tally(lambda facts: facts.owner.name or facts.origin)[0][1]
        return per_owner > KEPT_MAX or (keys >= PILE_KEYS and (is_large or not example.owner.kind))
    origin = group.usual(lambda facts: facts.origin)
    if example.kind == "Event":
        return keys >= PILE_KEYS and (is_large or bool(origin))
    if example.kind in _FIXED_POPULATIONS and not origin:
        return False
    if _is_wanted(group, example):
        return False
    if example.kind.endswith("Report") or origin:
        is_many = keys >= PILE_KEYS and 2 * group.total.live_size >= PILE_BYTES
        return is_many or (is_large and keys > KEPT_MAX)
    return is_large and keys >= PILE_KEYS


def _is_wanted(group: Group, example: ObjectFacts) -> bool:
    """Return whether the number of objects follows from the size of the cluster."""
    if example.kind == "Node" or (example.kind == "Pod" and example.owner.kind):
        return True
    if example.owner.kind not in ("Node", "Pod") or example.kind.endswith("Report"):
        return False
    return max(Counter(facts.owner for facts in group.objects).values()) <= PER_OWNER_MAX


def _pile_text(group: Group, example: ObjectFacts) -> str:
    total = group.total
    owner = group.usual(lambda facts: facts.owner)
    states = [f"{count:,} {state}" for state, count in group.tally(lambda f: f.state) if state]
    if owner and owner.kind == HELM:
        details = ", ".join([f"{human_bytes(total.live_size)} of {plural(example.kind)}", *states])
        return f"Helm keeps {total.keys:,} releases of {owner.name} ({details})."
    creator = group.usual(lambda facts: facts.creator)
    # The controller manager acts for the owner, which is named already.
    is_news = creator and not (creator == "kube-controller-manager" and example.owner.kind)
    name = f"{subject(group)} from {creator}" if is_news else subject(group)
    return f"{name} were never cleaned up ({listed(states)})." if states else f"{name} pile up."


def _fight(group: Group, flapping: Flapping) -> Finding:
    writes = round((group.total.puts - group.total.keys) * flapping.share)
    details = [" <-> ".join(flapping.values)] if flapping.values else []
    details.append(("" if flapping.share == 1 else "about ") + counted(writes, "write"))
    others = "all but one" if len(flapping.writers) > 2 else "one of the two"
    return Finding(
        Cause.FIGHT,
        f"{listed(flapping.writers)} are fighting over {flapping.field} of {subject(group)}"
        f" ({', '.join(details)}).",
        f"Remove the field from {others}.",
    )


def _change(group: Group, rewrites: Rewrites, flapping: Flapping | None) -> tuple[Cause, str, str]:
    """Return the cause, what changes from one revision to the next, and the remedy."""
    who = listed(rewrites.writers) or "the client"
    fields, is_complete = rewrites.fields()
    if 2 * (rewrites.unchanged + rewrites.reordered) > rewrites.compared:
        if 10 * rewrites.reordered > rewrites.compared:
            remedy = f"Have {who} serialize in a fixed order and write only if the value differs."
            return Cause.REORDERED, f"only {rewrites.reordered_part} changed", remedy
        remedy = f"Have {who} compare with the stored value and write only if it differs."
        how = "stayed" if rewrites.unchanged == rewrites.compared else "mostly stayed"
        return Cause.UNCHANGED, f"the value {how} the same", remedy
    if flapping:
        values = listed(flapping.values) or "a few values"
        remedy = "Look for clients that overwrite each other, or for a flapping state."
        return Cause.ALTERNATING, f"{flapping.field or 'it'} alternates between {values}", remedy
    if fields:
        how = "only" if is_complete and len(fields) <= 3 else "mostly"
        what = f"{how} {listed(fields)} changed"
        remedy = f"Have {who} write less often, or keep what changes in a small value of its own."
    elif rewrites.formats["encrypted"]:
        what = "the values are encrypted, so the fields and the writer are unknown"
        remedy = "Find the writer in the API server's audit log or the object's managedFields."
    else:
        what = "the value changed each time"
        remedy = "Write less often or compact more often: every write keeps the previous value."
    if group.total.size < LARGE_BYTES * group.total.revisions:
        return Cause.HOT, what, remedy
    split = "Store the large value elsewhere, or split it so that an update rewrites only one part."
    return Cause.LARGE, what, remedy if fields or rewrites.formats["encrypted"] else split
