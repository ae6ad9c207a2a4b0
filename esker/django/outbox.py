"""The rows of one backend in the outbox table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from esker.django import databases
from esker.django.records import Record


class Outbox:
    """A task has a row in each of its record's `databases`.

    The rows of tests have another name, so no worker takes them even if a test writes to the real
    database.
    """

    def __init__(self, alias: str) -> None:
        self.is_for_tests = databases.are_for_tests()
        self._name = f"test:{alias}" if self.is_for_tests else alias

    def databases(self) -> list[str]:
        """Return the aliases of those that can have rows."""
        if self.is_for_tests:
            return databases.with_outbox()[:1]
        return list(filter(databases.is_migrated, databases.with_outbox()))

    def rows(self, database: str) -> Any:
        """Return a query set, with the oldest first."""
        rows = databases.outbox_model().objects.using(database)
        return rows.filter(backend=self._name).order_by("created")

    def save(self, record: Record, aliases: Sequence[str]) -> None:
        record.databases = list(aliases)
        for database in aliases:
            self.rows(database).create(
                id=record.id,
                backend=self._name,
                queue=record.queue,
                created=record.enqueued_at,
                record=record.encode().decode(),
            )

    def find(self, task_id: str) -> Record | None:
        if not (task_id.isascii() and task_id.isprintable()):  # Some databases would raise.
            return None
        rows = (self.rows(each).filter(id=task_id) for each in self.databases())
        records = (record for each in rows for record in records_in(each))
        return next(filter(self.has_all_rows_of, records), None)

    def has_all_rows_of(self, record: Record) -> bool:
        return all(self.rows(each).filter(id=record.id).exists() for each in record.databases)

    def delete(self, record: Record) -> None:
        for database in record.databases:
            self.rows(database).filter(id=record.id).delete()


def records_in(rows: Any) -> list[Record]:
    return [Record.decode(row.record) for row in rows]
