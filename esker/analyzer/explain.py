"""Describes one key: a summary, its newest value, and what each revision changed."""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from itertools import chain

import msgspec

from esker.analyzer.analysis import Progress, with_progress
from esker.analyzer.changes import Change, main_of
from esker.analyzer.findings import counted
from esker.analyzer.kubernetes import facts_of
from esker.analyzer.source import Source, open_source
from esker.analyzer.wording import text_of
from esker.objects.changes import Revision, compare_revisions
from esker.objects.display import render
from esker.objects.units import human_bytes
from esker.objects.values import decode

STEPS_MAX = 200
"""Only this many of the newest revisions are examined; a key can have millions."""
STEP_BYTES_MAX = 16 << 20
"""Fewer are examined if their values exceed this size."""
SUMMARIES_MAX = 5
LEASE_KEYS_MAX = 10


class FieldChange(msgspec.Struct):
    """A field or a line that changed, with its values for display."""

    path: str
    old: str
    new: str


class Step(msgspec.Struct):
    """One change to a key.

    - `kind`: created, updated, unchanged, reordered or deleted.
    - `lease_ttl`: in seconds; None if the key has no lease or the lease is gone.
    - `summary`, `writers`, `changes`: as in `Comparison`; empty if created or deleted.
    """

    revision: int
    kind: str
    size: int
    lease: int
    lease_ttl: int | None
    summary: str = ""
    writers: list[str] = []
    changes: list[FieldChange] = []


class KeyReport(msgspec.Struct):
    """A key's history.

    - `summary`: a few lines on its size and its most frequent changes.
    - `value`: the newest value, rendered. `has_hidden_parts` says whether contents were hidden.
    - `steps`: the most recent changes, oldest first; `omitted` is the number of older ones.
    - `same_lease`: some other keys attached to this key's last lease. The database does not record
      which client holds a lease, but that client's keys usually identify it.
    """

    summary: list[str]
    value: str
    has_hidden_parts: bool
    steps: list[Step]
    omitted: int
    same_lease: list[str]


def explain(name: str, path: str, progress: Progress, *, reveal: bool = False) -> KeyReport | None:
    """Describe the uncompacted changes to a key in the database at `path`; None if there are none.

    `name` is the key itself, or its escaped form as a report shows it.
    Contents are hidden unless `reveal` is set. Raises ToolError if `path` is not a database or is
    corrupt.
    """
    key = _key_named(name, path, progress)
    newest: deque[Change] = deque()
    before: bytes | None = None
    value, lease = b"", 0
    omitted = size = held = 0
    with open_source(path) as source:
        for change in _changes(source, progress):
            if change[1] != key:
                continue
            newest.append(change)
            size, held = size + change[4], held + change[4]
            if change[2] is not None:
                value, lease = change[2], change[3]
            while len(newest) > STEPS_MAX or (held > STEP_BYTES_MAX and len(newest) > 1):
                _, _, before, _, dropped = newest.popleft()
                omitted, held = omitted + 1, held - dropped
    if not newest:
        return None
    leases = source.facts.leases
    steps = list(_steps(before, newest, leases, reveal=reveal))
    facts = facts_of(key, decode(value))
    name = f"{facts.kind} {facts.name}" if facts else text_of(key)
    title = f"{name}: {counted(omitted + len(steps), 'revision')}, {human_bytes(size)} in all."
    others = _keys_on_lease(lease, path, progress) - {key} if lease in leases else set()
    rendered = render(value, reveal=reveal)
    return KeyReport(
        [title, *_frequent_changes(steps)],
        rendered,
        rendered != render(value, reveal=True),
        steps,
        omitted,
        [text_of(other) for other in sorted(others)],
    )


def _key_named(name: str, path: str, progress: Progress) -> bytes:
    """An escape can stand for itself, a byte or a character, so look for a key that has it."""
    key = os.fsencode(name)
    start, backslash, _ = key.partition(b"\\")
    if not backslash:
        return key
    with open_source(path) as source:
        found = (change[1] for change in _changes(source, progress))
        return next(
            (each for each in found if each.startswith(start) and text_of(each) == name), key
        )


def _steps(
    value_before: bytes | None, changes: deque[Change], leases: Mapping[int, int], *, reveal: bool
) -> Iterator[Step]:
    before = None if value_before is None else Revision(value_before, reveal=reveal)
    for revision, _, value, lease, size in changes:
        after = None if value is None else Revision(value, reveal=reveal)
        kind = "deleted" if after is None else "created"
        step = Step(main_of(revision), kind, size, lease, leases.get(lease))
        if before is not None and after is not None:
            step.kind, step.summary, step.writers, fields = compare_revisions(before, after)
            step.changes = [FieldChange(*field) for field in fields]
        yield step
        before = after


def _frequent_changes(steps: list[Step]) -> Iterator[str]:
    counts = Counter(step.summary or step.kind for step in steps if len(steps) > 1)
    for summary, count in counts.most_common(SUMMARIES_MAX):
        yield f"{count} of the last {len(steps)}: {summary}"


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
    return chain.from_iterable(with_progress(source, progress))
