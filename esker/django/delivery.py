"""Gets a task into its queue if and only if its transaction commits.

    in a transaction    write a row to the outbox
    after the commit    put the job together with a receipt, unless that exists; delete the row
    in every worker     do the same for the rows that are left

Whatever stops the second step, the third repeats it, and the receipt keeps that from adding the
task twice. Each writable database in a transaction gets a row, and the task needs them all.
Outside of a transaction, the job is put directly with its receipt, and gets a row only if the
cluster does not respond.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from math import inf
from typing import Any, NamedTuple

from django.db import Error as DatabaseError
from django.db.models import Min

from esker.client import OutcomeUnknown, Rejected, Unavailable
from esker.django import databases
from esker.django.outbox import Outbox, records_in
from esker.django.records import Record
from esker.django.store import Store

log = logging.getLogger("esker.django")

Announce = Callable[[Record], None]

_PAUSE_SECONDS = 10
"""After a failure, a process leaves its tasks to the workers, so that requests do not wait."""
_HEAD_START_SECONDS = 2
"""The workers leave younger rows to the process that has written them."""
_TRANSACTION_SECONDS_MAX = 86400
_OUTAGE_SECONDS_MAX = 86400
"""How long receipts are kept for the rows of a database that cannot be read."""
_SWEEP_ROWS = 200

_paused_until: dict[str, float] = {}
"""By the outbox's name."""


class Swept(NamedTuple):
    """`horizon` is a time before which no row is left."""

    delivered: int
    horizon: float
    problem: str


class Delivery:
    """`store` opens the cluster. `announce` is called for a task when it has been added."""

    def __init__(self, outbox: Outbox, store: Callable[[], Store]) -> None:
        self._outbox, self._store = outbox, store

    @cached_property
    def _with_outbox(self) -> list[str]:
        return databases.with_outbox()

    def add(self, record: Record, announce: Announce, is_transactional: bool) -> None:
        if databases.are_for_tests():
            # That is how Django and pytest-django stop a test that must not use the database.
            with suppress(AssertionError, RuntimeError):
                databases.even_on_a_loop(
                    lambda: self._outbox.save(record, self._outbox.databases())
                )
            announce(record)
        elif not is_transactional:
            self._store().add(record)
            announce(record)
        elif in_transaction := databases.in_transaction():
            self._add_on_commit(record, announce, in_transaction)
        else:
            self._add_now(record, announce)

    def _add_now(self, record: Record, announce: Announce) -> None:
        if not self._with_outbox:
            self._store().add(record)
        elif not self._try_to_add(record):
            databases.even_on_a_loop(lambda: self._outbox.save(record, self._with_outbox[:1]))
            return
        announce(record)

    def _try_to_add(self, record: Record) -> bool:
        if self._is_paused():
            return False
        try:
            self._store().hurried.add_once(record)
        except (Unavailable, OutcomeUnknown) as error:
            self._pause(error)
            return False
        return True

    def _add_on_commit(self, record: Record, announce: Announce, in_transaction: list[Any]) -> None:
        primary = self._with_outbox[:1]
        aliases = [
            each.alias
            for each in in_transaction
            if each.alias in primary or self._outbox.can_write(each.alias)
        ]
        atomic = [each for each in in_transaction if not databases.is_manual(each)]
        self._outbox.save(record, aliases)
        if not aliases:
            _after_commits(atomic, partial(self._add_now, record, announce))
        elif len(atomic) == len(in_transaction):
            _after_commits(atomic, partial(self._try_to_deliver, record, announce))

    def _try_to_deliver(self, record: Record, announce: Announce) -> None:
        """The transaction has committed, so its request must not fail."""
        if not self._is_paused():
            try:
                # Otherwise a worker was quicker, and its receipt may be gone by now.
                if self._outbox.has_all_rows_of(record):
                    self._deliver(record, announce)
            except Exception as error:
                self._pause(error)

    def _deliver(self, record: Record, announce: Announce) -> None:
        is_added = self._store().hurried.add_once(record)
        self._outbox.delete(record)
        if is_added:
            announce(record)

    def _is_paused(self) -> bool:
        return time.monotonic() < _paused_until.get(self._outbox.name, -inf)

    def _pause(self, error: Exception) -> None:
        _paused_until[self._outbox.name] = time.monotonic() + _PAUSE_SECONDS
        log.warning("tasks wait in the outbox, from which a worker will take them: %s", error)

    def sweep(self, announce: Announce) -> Swept:
        """Deliver each queue's oldest rows. A full queue or a broken database stops no other."""
        due = time.time() - _HEAD_START_SECONDS
        delivered, horizon, problem = 0, due, ""
        for alias in self._with_outbox:
            try:
                if not databases.is_migrated(alias):
                    continue
                rows = self._outbox.rows(alias).filter(created__lt=due)
                for queue, oldest in rows.order_by().values_list("queue").annotate(Min("created")):
                    horizon = min(horizon, oldest)
                    try:
                        delivered += self._sweep_queue(rows.filter(queue=queue), announce)
                    except Rejected as error:
                        problem = str(error)
            except DatabaseError as error:
                horizon = min(horizon, due - _OUTAGE_SECONDS_MAX)
                problem = f"the database {alias!r}: {error}"
        return Swept(delivered, horizon, problem)

    def _sweep_queue(self, rows: Any, announce: Announce) -> int:
        """Read on past the rows that wait for another database, so that those hold up no others."""
        start = 0
        while records := records_in(rows[start : start + _SWEEP_ROWS]):
            if delivered := sum(self._sweep_up(record, announce) for record in records):
                return delivered
            start += _SWEEP_ROWS
        return 0

    def _sweep_up(self, record: Record, announce: Announce) -> bool:
        try:
            is_committed = self._outbox.has_all_rows_of(record)
        except DatabaseError:  # The sweep of that database reports it.
            return False
        if not is_committed:
            if time.time() - (record.enqueued_at or 0) > _TRANSACTION_SECONDS_MAX:
                names = " and ".join(record.databases)
                log.warning("dropping %s, which not all of %s have committed", record.task, names)
                self._outbox.delete(record)
            return False
        self._deliver(record, announce)
        return True


def _after_commits(atomic: Sequence[Any], action: Callable[[], None]) -> None:
    """Call `action` once all of these have committed their atomic blocks."""
    pending = len(atomic)

    def committed() -> None:
        nonlocal pending
        pending -= 1
        if not pending:
            action()

    for database in atomic:
        database.on_commit(committed)
    if not atomic:
        action()
