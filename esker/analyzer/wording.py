"""Names a group of keys and its origins, in the terms of the application that wrote it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence

from esker.analyzer.findings import counted
from esker.analyzer.groups import Group
from esker.analyzer.kubernetes import plural
from esker.objects.changes import listed
from esker.objects.display import one_line

_KEY_LENGTH_MAX = 300
_HINTS = (
    (
        rb"^/[^/]+/[^/]+/(members/|status$|optime/)",
        "Patroni does this every loop_wait seconds by design, so keep the history compacted.",
    ),
    (
        rb"/data_plane/server_info/",
        "Raise report_ttl of APISIX's server-info plugin, or disable the plugin.",
    ),
    (
        rb"/sys/(expire|token)/",
        "Vault stores every token and lease until it expires: lower their TTLs, reuse tokens or"
        " issue batch tokens, and revoke the old ones through Vault.",
    ),
)
"""Better remedies for well-known applications, by key prefix."""


def text_of(key: bytes) -> str:
    """Return a printable form of a key. Invalid UTF-8 is shown as `\\x..`."""
    text = key.decode(errors="backslashreplace")
    return one_line(text, len(text))


def application_hint(prefix: bytes) -> str:
    return next((hint for pattern, hint in _HINTS if re.search(pattern, prefix)), "")


def subject(group: Group) -> str:
    """Name a group, as in `The key /a`, `12 keys under /b/` or `40 Pods of Job ci/build`."""
    keys = group.total.keys
    if not group.objects:
        where = one_line(text_of(group.prefix), _KEY_LENGTH_MAX)
        if keys == 1:
            return f"The key {where}"
        return f"{keys:,} keys " + (f"under {where}" if where else "without a common prefix")
    kind = group.tally(lambda facts: facts.kind)[0][0]
    if keys == 1:
        return f"{kind} {group.objects[0].name}"
    reason = group.usual(lambda facts: facts.origin) if kind == "Event" else None
    name = f"{keys:,} {reason} Events" if reason else counted(keys, kind, plural(kind))
    owner = group.usual(lambda facts: facts.owner)
    if owner and owner.kind:
        return f"{name} of {owner.kind} {owner.name}"
    namespaces = [each for each, _ in group.tally(lambda facts: facts.namespace) if each]
    if not namespaces:
        return name
    return f"{name} in {listed(namespaces) if len(namespaces) < 3 else 'several namespaces'}"


def origins(group: Group) -> Iterator[str]:
    """Yield sentences that help to find out where a group's keys come from."""
    if group.total.keys == 1:
        return
    if not group.objects:
        largest, history = max(group.keys, key=lambda item: item[1].size // item[1].keys)
        yield f"One of them is {one_line(text_of(history.example or largest), _KEY_LENGTH_MAX)}."
        return
    if len(group.objects) < group.total.keys:
        yield f"The details are estimated from {counted(len(group.objects), 'sample')}."
    namespaces = group.tally(lambda facts: facts.namespace)
    if len(namespaces) > 2:
        yield f"By namespace: {_ranking(namespaces)}."
    if group.objects[0].kind == "Event":
        if not group.usual(lambda facts: (facts.origin, facts.creator)):
            yield f"By reason: {_ranking(group.tally(lambda f: f'{f.origin} from {f.creator}'))}."
        yield f"They are about {_ranking(group.tally(lambda facts: facts.subject))}."
        return
    owner = group.usual(lambda facts: facts.owner)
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
        yield f"They are labeled {listed(shared)}."


def _ranking(counts: Sequence[tuple[str, int]]) -> str:
    return listed([f"{name or 'none'} ({count:,})" for name, count in counts])
