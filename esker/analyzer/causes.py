"""Gives every group of keys a finding, and every incident only one.

    groups ──► judge each ──► join siblings ──► judge again ──► fold effects into their cause

A finding is **normal** unless there is evidence of a fault, or its size matters against the quota.
Its share of the file is no evidence: in a small file, something always has a large share.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator

from esker.analyzer import churn, piles
from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, Finding, counted
from esker.analyzer.groups import Group, find_groups
from esker.analyzer.kubernetes import plural
from esker.analyzer.wording import subject
from esker.objects.changes import listed

RULES = (
    piles.vault_leases,
    piles.long_leases,
    piles.finished_objects,
    piles.repeated_events,
    piles.abandoned_objects,
    churn.patroni,
    churn.heartbeat,
    churn.readiness,
    churn.fight,
    churn.rewritten,
    churn.polled_lock,
    churn.loop,
    churn.deleted,
    churn.uncompacted,
    piles.live,
)
EFFECTS_SHOWN = 5
_ROOT_CAUSES = Cause.FIGHT, Cause.READINESS, Cause.LOOP
"""Within one incident, these explain the other findings. The first explains the most."""

Judged = tuple[Group, Finding]


def key_findings(database: Database) -> list[Finding]:
    """Return findings that cover every row exactly once."""
    groups = find_groups(database.keys, database.objects)
    for group in groups:
        if group.root:
            database.history_by_root[group.root] += group.total.old_size
    by_root: defaultdict[Hashable, list[Judged]] = defaultdict(list)
    for group, finding in _with_siblings_joined(groups, database):
        by_root[group.root or group].append((group, finding))
    found = [each for judged in by_root.values() for each in _incident(judged, database)]
    return found + list(_rest(groups, database))


def judge(group: Group, database: Database) -> Finding:
    """Return the finding of the first rule that applies. `live` always does."""
    finding, total = next(filter(None, (rule(group, database) for rule in RULES))), group.total
    return finding._replace(
        size=total.size,
        freed=total.old_size,
        prefix=group.prefix,
        writes=total.revisions,
        first=total.first,
        last=total.last,
    )


def _with_siblings_joined(groups: list[Group], database: Database) -> Iterator[Judged]:
    families: defaultdict[Hashable, list[Judged]] = defaultdict(list)
    judged = [(group, judge(group, database)) for group in groups]
    incidents = {group.root for group, finding in judged if _is_root_cause(finding)}
    for group, finding in judged:
        # What is part of a larger incident stays with it.
        is_part = group.root in incidents and database.history_of(group) > group.total.old_size
        kin = finding.cause, finding.kin or group, group.root if is_part else None
        families[kin].append((group, finding))
    for family in families.values():
        if len(family) == 1:
            yield family[0]
        else:
            joined = Group([item for group, _ in family for item in group.keys], database.objects)
            yield joined, judge(joined, database)


def _incident(judged: list[Judged], database: Database) -> Iterator[Finding]:
    """Yield the findings of groups that have the same root, with the effects folded in."""

    def rank(item: Judged) -> tuple[bool, int, int]:
        _, finding = item
        causes = (*_ROOT_CAUSES, finding.cause)
        return finding.normal, causes.index(finding.cause), -finding.size

    (_, cause), *others = sorted(judged, key=rank)
    effects = []
    for group, finding in others:
        if _explains(cause, finding):
            effects.append((group, finding))
        else:
            yield finding
    yield _with_effects(cause, effects, database) if effects else cause


def _explains(cause: Finding, other: Finding) -> bool:
    if cause.cause is Cause.PILE:  # Each finished Job has its Pod.
        return other.cause is Cause.PILE and not cause.normal
    return _is_root_cause(cause) and other.compaction_helps and other.cause is not Cause.HEARTBEAT


def _is_root_cause(finding: Finding) -> bool:
    return not finding.normal and finding.cause in _ROOT_CAUSES


def _with_effects(cause: Finding, effects: list[Judged], database: Database) -> Finding:
    effects.sort(key=lambda item: -item[1].size)
    parts = [cause, *(finding for _, finding in effects)]
    names = [subject(group, database) for group, _ in effects]
    text = cause.text
    if cause.cause is not Cause.PILE:
        kinds = (g.kind if g.total.keys == 1 else plural(g.kind) for g, _ in effects)
        text += f" That rewrites the {listed(list(dict.fromkeys(kinds)), EFFECTS_SHOWN)}."
    return cause._replace(
        text=text,
        evidence=[*cause.evidence, f"The size includes {listed(names, EFFECTS_SHOWN)}."],
        size=sum(each.size for each in parts),
        freed=sum(each.freed for each in parts),
        writes=sum(each.writes for each in parts),
        first=min(each.first for each in parts),
        last=max(each.last for each in parts),
    )


def _rest(groups: list[Group], database: Database) -> Iterator[Finding]:
    total = database.total
    size = total.size - sum(group.total.size for group in groups)
    freed = total.old_size - sum(group.total.old_size for group in groups)
    keys = total.keys - sum(group.total.keys for group in groups)
    if size:
        text = f"{counted(keys, 'other key')}, in groups too small to matter."
        yield Finding(Cause.OTHER, text, normal=True, size=size, freed=freed)
