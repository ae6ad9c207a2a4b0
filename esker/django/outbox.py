"""The rows of one backend in the outbox table."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections, transaction

from esker.django import databases
from esker.django.records import Record

_READ_ONLY_STATES = "25006", "42501"
"""PostgreSQL translates its messages. The pattern is for those of SQLite and MySQL."""
_READ_ONLY = re.compile(r"read.?only|command denied", re.IGNORECASE)


class Outbox:
    """A task has a row in each of its record's `databases`.

    `name` tells it from the outboxes of other backends and sites in the same table. The rows of
    tests have another one, so no worker takes them even if a test writes to the real database.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def name(self) -> str:
        return f"test:{self._name}" if databases.are_for_tests() else self._name

    def databases(self) -> list[str]:
        """Return the aliases of those that can have rows. Only the first has to be reachable."""
        aliases = databases.with_outbox()
        if databases.are_for_tests():
            return aliases[:1]
        found = list(filter(databases.is_migrated, aliases[:1]))
        for alias in aliases[1:]:
            with suppress(DatabaseError):
                if databases.is_migrated(alias):
                    found.append(alias)
        return found

    def can_write(self, database: str) -> bool:
        """A read-only replica can be in a transaction too, as with ATOMIC_REQUESTS."""
        databases.require_table(database)
        try:
            with transaction.atomic(database):
                self.rows(database).filter(id="").update(queue="")
        except DatabaseError as error:
            code = getattr(error.__cause__, "sqlstate", getattr(error.__cause__, "pgcode", None))
            if code in _READ_ONLY_STATES or _READ_ONLY.search(str(error)):
                return False
            raise
        return True

    def rows(self, database: str) -> Any:
        """Return a query set, with the oldest first."""
        rows = databases.outbox_model().objects.using(database)
        return rows.filter(backend=self.name).order_by("created")

    def save(self, record: Record, aliases: Sequence[str]) -> None:
        record.databases = list(aliases)
        for database, row_id in _places(record):
            databases.require_table(database)
            self.rows(database).create(
                id=row_id,
                backend=self.name,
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
        return all(self.rows(each).filter(id=row_id).exists() for each, row_id in _places(record))

    def delete(self, record: Record) -> None:
        for database, row_id in _places(record):
            self.rows(database).filter(id=row_id).delete()


def _places(record: Record) -> Iterator[tuple[str, str]]:
    """Two aliases may be one database, where the second row with an ID would wait for the first."""
    for position, database in enumerate(record.databases):
        if database in connections:  # A later release of the site may have dropped the alias.
            yield database, f"{record.id}+{position}" if position else record.id


def records_in(rows: Any) -> list[Record]:
    return [Record.decode(row.record) for row in rows]
