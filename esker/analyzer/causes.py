"""Finds the write patterns that make a database grow.

Each key matches at most one pattern. A pattern is reported as a cause if it accounts for enough of
the bytes that compaction would free. A database with little history is healthy and has no cause.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Mapping
from enum import Enum
from typing import NamedTuple

from esker.analyzer.history import KeyHistory
from esker.analyzer.prefixes import Keys, Prefix, common, summed
from esker.node.runtime.sizes import human_bytes

OLD_SHARE_MIN = 0.3
"""Below this fraction of old rows, a database counts as regularly compacted."""
OLD_REVISIONS_MIN = 100
OLD_BYTES_MIN = 1 << 20
"""A history below both of these thresholds is too small to have a cause."""
PATTERN_SHARE_MIN = 0.4
"""The fraction of old rows that a pattern must account for to be reported."""

LARGE_BYTES = 32 << 10
LOOP_DELETES = 5
PUTS_MIN = 5
"""A key with fewer puts has no pattern."""
HOT_PUTS_MIN = 50
"""Fewer puts of distinct values to one key are ordinary updates."""
LONG_SECONDS = 24 * 3600

_IS_LOCK_KEY = re.compile(rb"/[0-9a-f]{9,16}$").search
"""Matches the keys of etcd's lock and election recipes: a prefix followed by a lease ID."""


class Pattern(Enum):
    """The ways in which keys fill a database. The values appear in machine-readable output."""

    UNCHANGED = "rewritten-unchanged"
    REORDERED = "rewritten-in-another-order"
    ALTERNATING = "alternating-values"
    LOOP = "created-and-deleted-in-a-loop"
    LARGE = "large-values-rewritten"
    HOT = "rewritten-often"
    DELETED = "deleted-but-not-compacted"
    LEASED = "leases-that-do-not-end"
    NOT_COMPACTED = "history-that-is-not-compacted"


class Finding(NamedTuple):
    """A cause, with its evidence and its remedy.

    - `where`: the prefix that holds at least 90% of these keys' bytes.
    - `share`: their fraction of all row bytes in the database.
    - `text`, `remedy`: one sentence each.
    """

    pattern: Pattern
    where: Prefix
    share: float
    text: str
    remedy: str


class KeySum(KeyHistory):
    """The combined history of several keys with the same pattern."""

    pattern: Pattern | None = None


def has_long_lease(history: KeyHistory, leases: Mapping[int, int]) -> bool:
    """Return whether a key's lease has a TTL of more than a day, or no longer exists."""
    return history.lease != 0 and leases.get(history.lease, LONG_SECONDS + 1) > LONG_SECONDS


def pattern_of(key: bytes, history: KeyHistory) -> Pattern | None:
    """Classify one key. Return None for a live key with only a few updates."""
    if isinstance(history, KeySum):
        return history.pattern
    puts = history.puts
    if history.deletes >= LOOP_DELETES or (
        history.live_size == 0 and puts <= 1 and _IS_LOCK_KEY(key)
    ):
        return Pattern.LOOP
    if puts >= PUTS_MIN:
        if 2 * history.reordered > history.compared:
            return Pattern.REORDERED
        if 2 * history.unchanged > puts:
            return Pattern.UNCHANGED
        if 2 * (history.unchanged + history.repeated) > puts:
            return Pattern.ALTERNATING
    if history.revisions > 2 and history.size > LARGE_BYTES * history.revisions:
        return Pattern.LARGE
    if puts >= HOT_PUTS_MIN:
        return Pattern.HOT
    return Pattern.DELETED if history.live_size == 0 else None


def find_causes(keys: Keys, *, compacted: bool, leases: Mapping[int, int]) -> list[Finding]:
    """Return the causes, largest first; none if the database is healthy.

    - `compacted`: whether the database was ever compacted.
    - `leases`: TTL in seconds by lease ID.
    """
    overall = summed(b"", keys)
    total = overall.size
    groups: defaultdict[Pattern | None, Keys] = defaultdict(list)
    old = old_revisions = 0
    for item in keys:
        key, history = item
        freed = history.old_size
        if freed:
            old += freed
            old_revisions += history.revisions - (history.keys if history.live_size else 0)
            groups[pattern_of(key, history)].append(item)
    found = _long_leases(keys, overall, leases)
    is_small = old_revisions < OLD_REVISIONS_MIN and old < OLD_BYTES_MIN
    if is_small or old < OLD_SHARE_MIN * total:
        return found
    for pattern, items in groups.items():
        freed = sum(history.old_size for _, history in items)
        if pattern is not None and freed >= PATTERN_SHARE_MIN * old:
            found.append(_finding(pattern, items, freed, overall, leases))
    found.sort(key=lambda finding: -finding.share)
    if not found:
        found.append(_not_compacted(common(keys), old / total, compacted=compacted))
    return found


def _long_leases(keys: Keys, overall: Prefix, leases: Mapping[int, int]) -> list[Finding]:
    """Find keys that pile up because their leases are long-lived."""
    held = [
        (key, history)
        for key, history in keys
        if history.lease and history.live_size and has_long_lease(history, leases)
    ]
    size = sum(history.live_size for _, history in held)
    if sum(history.keys for _, history in held) < OLD_REVISIONS_MIN or 2 * size < overall.size:
        return []
    return [_finding(Pattern.LEASED, held, size, overall, leases)]


def _finding(
    pattern: Pattern, items: Keys, size: int, overall: Prefix, leases: Mapping[int, int]
) -> Finding:
    text, remedy = _TEXTS[pattern]
    where = common(items)
    facts = _facts(items, where, overall.revisions, leases)
    return Finding(pattern, where, size / overall.size, text(facts), remedy)


def _not_compacted(where: Prefix, share: float, *, compacted: bool) -> Finding:
    since = "since the last compaction" if compacted else "because it was never compacted"
    text = f"No unusual write pattern, but {share:.0%} of the data is old revisions {since}."
    return Finding(Pattern.NOT_COMPACTED, where, share, text, _COMPACT)


class Facts(NamedTuple):
    """Formatted figures for a finding's text. Rows have no timestamps, so `rate` is a fraction of
    all revisions.
    """

    keys: str
    puts: str
    deletes: str
    size: str
    rate: str
    lease: str


def _facts(items: Keys, where: Prefix, revisions: int, leases: Mapping[int, int]) -> Facts:
    name = where.prefix.decode(errors="backslashreplace")
    total = summed(b"", items)
    deletes = sum(history.deletes for _, history in items)
    puts = total.revisions - deletes
    return Facts(
        keys=f"{total.keys:,} keys under {name}" if total.keys > 1 else f"The key {name}",
        puts=f"{puts:,} times",
        deletes=f"{deletes:,} times",
        size=human_bytes(total.size // max(1, puts)),
        rate=f"{total.revisions / revisions:.0%} of all revisions",
        lease=_lease_text({history.lease for _, history in items} - {0}, leases),
    )


def _lease_text(used: set[int], leases: Mapping[int, int]) -> str:
    """Describe one of the leases, preferring one that still exists."""
    if not used:
        return "without a lease"
    lease = max(used & leases.keys() or used)
    which = "lease" if len(used) == 1 else "several leases, such as"
    state = f"TTL {leases[lease]} s" if lease in leases else "ended"
    return f"with {which} {lease:x} ({state})"


_COMPACT = "Compact now and enable auto-compaction (--auto-compaction-retention)."

_TEXTS: dict[Pattern, tuple[Callable[[Facts], str], str]] = {
    Pattern.UNCHANGED: (
        lambda f: f"{f.keys}: written {f.puts}, mostly with an unchanged value.",
        "Have the client compare with the stored value and write only if it differs.",
    ),
    Pattern.REORDERED: (
        lambda f: f"{f.keys}: written {f.puts}; only the order of the fields or items changed.",
        "Have the client serialize in a fixed order and write only if the value differs.",
    ),
    Pattern.ALTERNATING: (
        lambda f: f"{f.keys}: written {f.puts}, alternating between a few values.",
        "Look for clients that overwrite each other, or for a flapping state.",
    ),
    Pattern.LOOP: (
        lambda f: f"{f.keys}: created {f.puts} and deleted {f.deletes} ({f.rate}), {f.lease}.",
        "If this is a lock, have waiters watch it instead of retrying in a loop.",
    ),
    Pattern.LARGE: (
        lambda f: f"{f.keys}: written {f.puts}, with about {f.size} each time.",
        "Store the large value elsewhere, or split it so that an update rewrites only one part.",
    ),
    Pattern.HOT: (
        lambda f: f"{f.keys}: written {f.puts}, each time with a new value.",
        "Write less often or compact more often: every write keeps the previous value.",
    ),
    Pattern.DELETED: (
        lambda f: f"{f.keys}: deleted, but the old revisions are still stored.",
        "Compact the history: a delete frees no space until the next compaction.",
    ),
    Pattern.LEASED: (
        lambda f: f"{f.keys}: kept alive by leases with a TTL of more than a day.",
        "Grant leases with a TTL of seconds or minutes, and have the client keep them alive.",
    ),
}
