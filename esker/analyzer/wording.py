"""Names a group of keys and its origins, in the terms of the application that wrote it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain

from esker.analyzer.database import Database
from esker.analyzer.findings import counted
from esker.analyzer.groups import Group, combined
from esker.analyzer.kubernetes import plural
from esker.objects.changes import listed
from esker.objects.display import one_line

_KEY_LENGTH_MAX = 500


def text_of(key: bytes) -> str:
    """Return a printable form of a key. Invalid UTF-8 is shown as `\\x..`."""
    text = key.decode(errors="backslashreplace")
    return one_line(text, len(text))


def shortened(key: str) -> str:
    """Cut a very long key down for a sentence or a table."""
    return one_line(key, _KEY_LENGTH_MAX)


def subject(group: Group, database: Database) -> str:
    """Name a group, as in `The key /a`, `12 keys under /b/` or `4 of 40 Pods of Job ci/build`."""
    keys = group.total.keys
    if not group.objects:
        where = shortened(text_of(group.prefix))
        if keys == 1:
            return f"The key {where}"
        number = _part_of(keys, combined(database.under(group.prefix)).keys)
        return f"{number} keys " + (f"under {where}" if where else "without a common prefix")
    example, kinds = group.objects[0], plural(group.kind)
    if keys == 1:
        return f"{group.kind} {example.name}"
    namespace = group.common(lambda facts: facts.namespace)
    scope = example.resource + (f"{namespace}/".encode() if namespace else b"")
    neighbors = database.under(scope)
    owner = group.common(lambda facts: facts.owner)
    if owner and owner.kind:
        # Only the sampled ones are known to have this owner.
        known = (database.objects.get(key) for key, _ in neighbors)
        owned = sum(facts.owner == owner for facts in known if facts)
        return f"{_part_of(keys, owned)} {kinds} of {owner.kind} {owner.name}"
    where = f" in {namespace}" if namespace else ""
    if group.kind == "Event" and (reason := group.common(lambda facts: facts.origin)):
        return f"{keys:,} {reason} Events{where}"
    return f"{_part_of(keys, combined(neighbors).keys)} {kinds}{where}"


def _part_of(part: int, whole: int) -> str:
    return f"{part:,} of {whole:,}" if whole > part else f"{part:,}"


def origins(group: Group) -> Iterator[str]:
    """Yield sentences that help to find out where a group's keys come from."""
    if group.total.keys == 1:
        return
    if not group.objects:
        largest, history = max(group.keys, key=lambda item: item[1].size // item[1].keys)
        yield f"One of them is {shortened(text_of(history.example or largest))}."
        return
    if len(group.objects) < group.total.keys:
        yield f"The details are estimated from {counted(len(group.objects), 'sample')}."
    namespaces = group.tally(lambda facts: facts.namespace)
    if len(namespaces) > 1:
        yield f"By namespace: {_ranking(namespaces)}."
    if group.objects[0].kind == "Event":
        if not group.common(lambda facts: (facts.origin, facts.creator)):
            yield f"By reason: {_ranking(group.tally(lambda f: f'{f.origin} from {f.creator}'))}."
        subjects = group.tally(lambda facts: " ".join(chain(*facts.references)))
        yield f"They are about {_ranking(subjects)}."
        return
    owner = group.common(lambda facts: facts.owner)
    if owner is None:
        owners = group.tally(lambda facts: " ".join(facts.owner).strip())
        yield f"By owner: {_ranking(owners)}."
    elif not owner.kind:
        yield from _without_owner(group)


def _without_owner(group: Group) -> Iterator[str]:
    counts = Counter(label for facts in group.objects for label in facts.labels)
    shared = [label for label, count in counts.items() if 10 * count >= 9 * len(group.objects)]
    yield f"They have no owner, and names such as {group.objects[0].name}."
    if shared:
        yield f"Their labels include {listed(shared)}."


def _ranking(counts: Sequence[tuple[str, int]]) -> str:
    return listed([f"{name or 'none'} ({count:,})" for name, count in counts])
