"""Adds up a Kubernetes database by resource and by namespace."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from esker.analyzer.database import Database
from esker.analyzer.groups import take_resources
from esker.analyzer.history import KeyHistory
from esker.analyzer.kubernetes import plural
from esker.analyzer.wording import text_of

ROWS_MAX = 100
"""Smaller rows are added up in one."""
CLUSTER_SCOPED = "(cluster-scoped)"


class Row(msgspec.Struct):
    """`objects` counts those that exist. `live` and `history` are in bytes."""

    name: str
    prefix: str = ""
    objects: int = 0
    live: int = 0
    history: int = 0

    def add(self, history: KeyHistory) -> None:
        self.objects += history.keys if history.live_size else 0
        self.live += history.live_size
        self.history += history.old_size


def owner_tables(database: Database) -> tuple[list[Row], list[Row]]:
    """Return the rows by resource and by namespace, largest first; none without Kubernetes.

    A resource is known by its samples, so one with under 0.03% of the bytes may be missing.
    """
    examples = {facts.resource: facts for facts in database.objects.values()}
    prefixes = sorted(examples, reverse=True)
    resources: list[Row] = []
    namespaces: dict[bytes, Row] = {}
    for prefix, keys in zip(prefixes, take_resources(list(database.keys), prefixes), strict=True):
        resources.append(Row(plural(examples[prefix].kind), text_of(prefix)))
        for key, history in keys:
            namespace = (history.example or key)[len(prefix) :].rpartition(b"/")[0]
            if namespace not in namespaces:
                namespaces[namespace] = Row(text_of(namespace) or CLUSTER_SCOPED)
            resources[-1].add(history)
            namespaces[namespace].add(history)
    return _largest(resources), _largest(namespaces.values())


def _largest(rows: Iterable[Row]) -> list[Row]:
    ranked = sorted(rows, key=lambda row: -(row.live + row.history))
    if rest := ranked[ROWS_MAX:]:
        ranked[ROWS_MAX:] = [
            Row(
                f"({len(rest):,} others)",
                objects=sum(row.objects for row in rest),
                live=sum(row.live for row in rest),
                history=sum(row.history for row in rest),
            )
        ]
    return ranked
