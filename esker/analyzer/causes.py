"""Causes: the patterns that make a database grow, found in the histories of its keys.

Each key belongs to at most one pattern. The pattern that holds most of the bytes which a compaction
would free is named as the cause, if it holds enough of them. A database without much history has no
cause, because nothing is wrong with it.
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
"""A database with a smaller share of old rows is healthy: its history is compacted regularly."""
OLD_REVISIONS_MIN = 100
OLD_BYTES_MIN = 1 << 20
"""A history with fewer old revisions and fewer bytes is too small to have a cause."""
PATTERN_SHARE_MIN = 0.4
"""The share of the old rows that a pattern must have to be named as the cause."""

LARGE_BYTES = 32 << 10
LOOP_DELETES = 5
PUTS_MIN = 5
"""A key with fewer puts shows no pattern."""
HOT_PUTS_MIN = 50
"""Fewer puts of one key, each with a new value, are normal updates."""
LONG_SECONDS = 24 * 3600

_CLAIM = re.compile(rb"/[0-9a-f]{9,16}$").search
"""The locks and elections of etcd's clients make such keys: a prefix, and the number of a lease."""


class Pattern(Enum):
    """The ways in which keys fill a database. The value is the name in the output for programs."""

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
    """A cause, with its evidence and the way to end it.

    - `where`: the prefix with at least 90 % of the bytes of these keys.
    - `share`: the share of all bytes of the database's rows.
    - `text`, `remedy`: one sentence each.
    """

    pattern: Pattern
    where: Prefix
    share: float
    text: str
    remedy: str


class KeySum(KeyHistory):
    """The sum of the histories of several keys that have the same pattern."""

    pattern: Pattern | None = None


def has_long_lease(history: KeyHistory, leases: Mapping[int, int]) -> bool:
    """Return whether the lease of a key lasts longer than a day, or does not exist any more."""
    return history.lease != 0 and leases.get(history.lease, LONG_SECONDS + 1) > LONG_SECONDS


def pattern_of(key: bytes, history: KeyHistory) -> Pattern | None:
    """Return the pattern of one key. None for a few updates of a key that still exists."""
    if isinstance(history, KeySum):
        return history.pattern
    puts = history.puts
    if history.deletes >= LOOP_DELETES or (history.live_size == 0 and puts <= 1 and _CLAIM(key)):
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
    """Return the causes, the most important first. An empty list means that nothing is wrong.

    - `compacted`: whether the database was ever compacted.
    - `leases`: the TTL of each lease in seconds.
    """
    everything = summed(b"", keys)
    total = everything.size
    groups: defaultdict[Pattern | None, Keys] = defaultdict(list)
    old = old_revisions = 0
    for item in keys:
        key, history = item
        freed = history.old_size
        if freed:
            old += freed
            old_revisions += history.revisions - (history.keys if history.live_size else 0)
            groups[pattern_of(key, history)].append(item)
    found = _long_leases(keys, everything, leases)
    is_small = old_revisions < OLD_REVISIONS_MIN and old < OLD_BYTES_MIN
    if is_small or old < OLD_SHARE_MIN * total:
        return found
    for pattern, items in groups.items():
        freed = sum(history.old_size for _, history in items)
        if pattern is not None and freed >= PATTERN_SHARE_MIN * old:
            found.append(_finding(pattern, items, freed, everything, leases))
    found.sort(key=lambda finding: -finding.share)
    if not found:
        found.append(_not_compacted(common(keys), old / total, compacted=compacted))
    return found


def _long_leases(keys: Keys, everything: Prefix, leases: Mapping[int, int]) -> list[Finding]:
    """Find keys that stay because their leases do not end."""
    held = [
        (key, history)
        for key, history in keys
        if history.lease and history.live_size and has_long_lease(history, leases)
    ]
    size = sum(history.live_size for _, history in held)
    if sum(history.keys for _, history in held) < OLD_REVISIONS_MIN or 2 * size < everything.size:
        return []
    return [_finding(Pattern.LEASED, held, size, everything, leases)]


def _finding(
    pattern: Pattern, items: Keys, size: int, everything: Prefix, leases: Mapping[int, int]
) -> Finding:
    text, remedy = _TEXTS[pattern]
    where = common(items)
    facts = _facts(items, where, everything.revisions, leases)
    return Finding(pattern, where, size / everything.size, text(facts), remedy)


def _not_compacted(where: Prefix, share: float, *, compacted: bool) -> Finding:
    since = "since the last compaction" if compacted else "because it was never compacted"
    text = f"No key was written in an unusual way, but {share:.0%} of the data are old revisions"
    text += f" {since}."
    return Finding(Pattern.NOT_COMPACTED, where, share, text, _COMPACT)


class Facts(NamedTuple):
    """The numbers for the sentence of a finding. A database has no times, so `rate` is the share of
    all its revisions.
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
    """Name one of the used leases: if possible, a lease that still exists."""
    if not used:
        return "without a lease"
    lease = max(used & leases.keys() or used)
    which = "the lease" if len(used) == 1 else "several leases, such as"
    state = f"TTL {leases[lease]} s" if lease in leases else "ended"
    return f"with {which} {lease:x} ({state})"


_COMPACT = "Compact now, and switch on automatic compaction (--auto-compaction-retention)."

_TEXTS: dict[Pattern, tuple[Callable[[Facts], str], str]] = {
    Pattern.UNCHANGED: (
        lambda f: f"{f.keys}: written {f.puts}, mostly with the value that the key already had.",
        "Let the program compare the value with the stored value, and write only if it differs.",
    ),
    Pattern.REORDERED: (
        lambda f: f"{f.keys}: written {f.puts}, with the same parts of the value in another order.",
        "Let the program sort the parts of the value, and write only if the value differs.",
    ),
    Pattern.ALTERNATING: (
        lambda f: f"{f.keys}: written {f.puts}, but the values alternate between a few values.",
        "Look for programs that overwrite each other's values, or for a state that flaps.",
    ),
    Pattern.LOOP: (
        lambda f: f"{f.keys}: created {f.puts} and deleted {f.deletes} ({f.rate}), {f.lease}.",
        "If this is a lock, let the waiting program watch the lock instead of trying it in a loop.",
    ),
    Pattern.LARGE: (
        lambda f: f"{f.keys}: written {f.puts}, with about {f.size} each time.",
        "Store the large value elsewhere, or divide it, so that a change writes only a small part.",
    ),
    Pattern.HOT: (
        lambda f: f"{f.keys}: written {f.puts}, each time with a new value.",
        "Write this value less often, or compact more often: each write keeps the value before it.",
    ),
    Pattern.DELETED: (
        lambda f: f"{f.keys}: deleted, but their old revisions are still stored.",
        "Compact the history: a delete frees no space before the next compaction.",
    ),
    Pattern.LEASED: (
        lambda f: f"{f.keys}: they stay because their leases last longer than a day.",
        "Grant leases with a TTL of seconds or minutes, and let the program keep them alive.",
    ),
}
