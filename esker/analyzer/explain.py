"""The revisions of one key, and the difference between each revision and the one before."""

from __future__ import annotations

import difflib
from collections import deque
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from esker.analyzer.analysis import Progress
from esker.analyzer.changes import Change, main_of
from esker.analyzer.report_json import text_of
from esker.analyzer.source import Source, open_source
from esker.analyzer.values import same_parts

STEPS_MAX = 200
"""Only so many revisions are shown, the newest. A key that fills a database may have millions."""
HOLDERS_MAX = 10
LINES_MAX = 2000
"""Longer values are not compared line by line, because the time grows with the square of the
length.
"""


class Step(msgspec.Struct):
    """One change of a key.

    - `kind`: created, updated, unchanged, reordered or deleted.
    - `difference`: the lines of the value that were removed (`-`) and added (`+`).
    - `lease_ttl`: the TTL of the lease in seconds; None if there is no lease, or if it has ended.
    """

    revision: int
    kind: str
    size: int
    lease: int
    lease_ttl: int | None
    difference: list[str]


class KeyReport(msgspec.Struct):
    """The newest changes of a key, oldest first.

    - `omitted`: the number of older changes.
    - `same_lease`: some other keys that have the last lease of this key now. A database does not
      record which client holds a lease, but the keys of that client usually name it.
    """

    steps: list[Step]
    omitted: int
    same_lease: list[str]


def explain(key: bytes, path: str, progress: Progress) -> KeyReport:
    """Return the changes of `key` that the database at `path` still has.

    Raises SourceError if `path` is not a database, or is damaged.
    """
    newest: deque[Change] = deque()
    before: bytes | None = None
    omitted = 0
    with open_source(path) as source:
        for change in _changes(source, progress):
            if change[1] == key:
                newest.append(change)
                if len(newest) > STEPS_MAX:
                    before = newest.popleft()[2]
                    omitted += 1
    steps, last_lease = [], 0
    for revision, _, value, lease, size in newest:
        difference = [] if value is None else _difference(before or b"", value)
        kind, ttl = _kind(before, value), source.leases.get(lease)
        steps.append(Step(main_of(revision), kind, size, lease, ttl, difference))
        before, last_lease = value, last_lease if value is None else lease
    others = _keys_of(last_lease, path, progress) - {key} if last_lease in source.leases else set()
    return KeyReport(steps, omitted, [text_of(other) for other in sorted(others)])


def _keys_of(wanted: int, path: str, progress: Progress) -> set[bytes]:
    """Return up to HOLDERS_MAX keys that have the lease `wanted` now."""
    keys: set[bytes] = set()
    with open_source(path) as source:
        for _, key, _, lease, _ in _changes(source, progress):
            if lease != wanted:
                keys.discard(key)
            elif len(keys) < HOLDERS_MAX:
                keys.add(key)
    return keys


def _changes(source: Source, progress: Progress) -> Iterator[Change]:
    done, size = 0, source.size
    for changes in source.changes():
        yield from changes
        done += sum([change[4] for change in changes])
        progress(min(done, size), size)


def _kind(before: bytes | None, value: bytes | None) -> str:
    if value is None:
        return "deleted"
    if before is None:
        return "created"
    if before == value:
        return "unchanged"
    return "reordered" if same_parts(before, value) else "updated"


def _difference(before: bytes, value: bytes) -> list[str]:
    """Return the lines that differ. JSON is compared field by field, since it often has one
    line.
    """
    old, new = _lines(before), _lines(value)
    if len(old) + len(new) > LINES_MAX:
        return []
    return [line for line in difflib.ndiff(old, new) if line[0] in "+-"]


def _lines(value: bytes) -> list[str]:
    with suppress(msgspec.DecodeError, ValueError):  # The value is not JSON.
        value = msgspec.json.format(value, indent=1)
    return value.decode(errors="backslashreplace").splitlines()
