"""Lists a key's revisions, each with a diff against the previous one."""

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
"""Only this many of the newest revisions are shown; a key can have millions."""
LEASE_KEYS_MAX = 10
LINES_MAX = 2000
"""Longer values are not diffed, because diffing takes quadratic time."""


class Step(msgspec.Struct):
    """One change to a key.

    - `kind`: created, updated, unchanged, reordered or deleted.
    - `difference`: the lines of the value that were removed (`-`) and added (`+`).
    - `lease_ttl`: in seconds; None if the key has no lease or the lease is gone.
    """

    revision: int
    kind: str
    size: int
    lease: int
    lease_ttl: int | None
    difference: list[str]


class KeyReport(msgspec.Struct):
    """A key's most recent changes, oldest first.

    - `omitted`: the number of older changes.
    - `same_lease`: some other keys attached to this key's last lease. The database does not record
      which client holds a lease, but that client's keys usually identify it.
    """

    steps: list[Step]
    omitted: int
    same_lease: list[str]


def explain(key: bytes, path: str, progress: Progress) -> KeyReport:
    """Return the uncompacted changes to `key` in the database at `path`.

    Raises SourceError if `path` is not a database or is corrupt.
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
    others = (
        _keys_on_lease(last_lease, path, progress) - {key} if last_lease in source.leases else set()
    )
    return KeyReport(steps, omitted, [text_of(other) for other in sorted(others)])


def _keys_on_lease(lease_id: int, path: str, progress: Progress) -> set[bytes]:
    """Return up to LEASE_KEYS_MAX keys currently attached to a lease."""
    keys: set[bytes] = set()
    with open_source(path) as source:
        for _, key, _, lease, _ in _changes(source, progress):
            if lease != lease_id:
                keys.discard(key)
            elif len(keys) < LEASE_KEYS_MAX:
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
    """Return the lines that differ. JSON is pretty-printed first, since it is often one line."""
    old, new = _lines(before), _lines(value)
    if len(old) + len(new) > LINES_MAX:
        return []
    return [line for line in difflib.ndiff(old, new) if line[0] in "+-"]


def _lines(value: bytes) -> list[str]:
    with suppress(msgspec.DecodeError, ValueError):  # The value is not JSON.
        value = msgspec.json.format(value, indent=1)
    return value.decode(errors="backslashreplace").splitlines()
