"""What a run of the recipes leaves for the checks: the timeline of revisions, and the notes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.chaos.history import Event
from tests.chaos.model import Row

NAMESPACE = b"recipes/"
START = 1_800_000_000
"""The Unix time at which a run starts."""
RECORD_SECONDS = 0.05
"""A revision is seen at most this long after it was applied."""

Rows = dict[str, Row]


@dataclass
class Evidence:
    """`seen_before(time)` is the highest revision that had been applied by then."""

    events: Mapping[int, Sequence[Event]]
    notes: Sequence[Sequence[Any]]
    seen_before: Callable[[float], int]
    counts: Counter[str] = field(default_factory=Counter)

    def noted(self, kind: str) -> list[Sequence[Any]]:
        return [each[1:] for each in self.notes if each[0] == kind]

    def calls(self, kind: str) -> dict[str, tuple[str, Any]]:
        calls = {token: (outcome, result) for token, outcome, result in self.noted(kind)}
        self.counts.update(f"{kind}s {outcome}" for outcome, _ in calls.values())
        return calls

    def replay(self, *prefixes: str) -> Iterator[tuple[int, Rows, dict[str, Row | None]]]:
        """Yield each revision that changes these keys, with their rows before it, and the changes.
        The rows are one `dict`, which is up to date when the iteration has ended.
        """
        rows: Rows = {}
        wanted = tuple(NAMESPACE + each.encode() for each in prefixes)
        for revision, events in sorted(self.events.items()):
            changes = {
                key[len(NAMESPACE) :].decode(): row
                for key, row, _ in events
                if key.startswith(wanted)
            }
            if changes:
                yield revision, rows, changes
            for key, row in changes.items():
                rows.pop(key, None)
                if row:
                    rows[key] = row

    def final(self, prefix: str) -> Rows:
        return next(iter([rows for _, rows, _ in self.replay(prefix)]), {})
