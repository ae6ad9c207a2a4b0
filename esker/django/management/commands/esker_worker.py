"""`manage.py esker_worker`."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import Error as DatabaseError
from django.db import connections

from esker.client import BlockingClient, Client, Error, ProcessLimits, ProcessPool
from esker.django import chores, cluster, databases, framework
from esker.django.backend import TaskBackend
from esker.django.runner import Runner
from esker.django.store import Store
from esker.django.worker import Worker

log = logging.getLogger("esker.django")

_STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


class Command(BaseCommand):
    help = "Run the tasks of an esker backend, and enqueue its periodic ones."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("queues", nargs="*", metavar="QUEUE", help="the default is all of QUEUES")
        add("--backend", default="default", help="the alias in TASKS [default]")
        add("--concurrency", type=int, default=4, help="tasks at a time, for each queue [4]")
        add("--time-limit", type=float, default=3600, help="seconds for a task, or 0 [3600]")
        add("--max-tasks", type=int, default=1000, help="tasks until a child is replaced [1000]")
        add("--max-memory", type=int, default=0, help="MiB at which a child is replaced [no limit]")
        add("--drain", type=float, default=25, help="seconds for tasks to finish on SIGTERM [25]")
        add("--ttl", type=int, default=10, help="seconds until a dead worker is noticed [10]")
        add("--health-file", type=Path, help="touch it every 5 s while the cluster responds")
        add("--adopt", action="store_true", help="take over the tasks of another database")

    def handle(self, *_args: object, **options: Any) -> None:
        backend = _backend(options["backend"])
        queues, limits = _chosen(backend, options["queues"]), _limits(options)
        periodic = {
            name: backend.record_of(each) for name, each in backend.config.schedules.items()
        }
        self._is_quiet, self._last_problem = not options["verbosity"], ""
        _close_connections()
        with ExitStack() as stack:
            for number in _STOP_SIGNALS:
                stack.callback(signal.signal, number, signal.getsignal(number))
            pool = ProcessPool(Runner(backend, self._say), limits, ttl=options["ttl"])
            stack.enter_context(pool)
            try:
                # A task that has finished keeps its result through an outage, and is not repeated.
                kv = cluster.connect(
                    backend.config, stack, fail_fast=False, retry_timeout=None, on_retry=self._warn
                )
                duties = _duties(backend, kv, pool, queues, options)
                worker = Worker(backend, kv, pool, periodic)
                terms = {name: options[name] for name in ("concurrency", "drain", "ttl")}
                schedules = ", ".join(periodic) or "none"
                greeting = (
                    f"Worker {worker.id}. Queues: {', '.join(queues)}. Schedules: {schedules}."
                )
                asyncio.run(self._work(worker.run(queues, duties, **terms), options, greeting))
            except (Error, DatabaseError, ImproperlyConfigured) as error:
                raise CommandError(str(error)) from error

    async def _work(
        self, work: Coroutine[None, None, None], options: dict[str, Any], greeting: str
    ) -> None:
        running = asyncio.create_task(work)
        stopping = (
            f"Stopping. Tasks get {options['drain']:g} s to finish, or until a second Ctrl-C."
        )
        _cancel_on_signals(running, partial(self._say, stopping))
        self._say(greeting)
        with suppress(asyncio.CancelledError):
            await running

    def _say(self, line: str) -> None:
        """A closed pipe must not fail a task."""
        if not self._is_quiet:
            with suppress(OSError):
                self.stdout.write(line)
                self.stdout.flush()

    def _warn(self, error: Error) -> None:
        if str(error) != self._last_problem:
            log.warning("waiting for the cluster: %s", error)
        self._last_problem = str(error)


def _backend(alias: str) -> TaskBackend:
    if databases.are_for_tests():
        raise CommandError("it would run real tasks on the test database; call run_tasks instead")
    if alias not in framework.task_backends:
        raise CommandError(f"TASKS has no {alias!r}")
    backend = framework.task_backends[alias]
    if not isinstance(backend, TaskBackend):
        raise CommandError(f"TASKS[{alias!r}] must have the BACKEND esker.django.TaskBackend")
    return backend


def _chosen(backend: TaskBackend, named: Sequence[str]) -> list[str]:
    if backend.queues and (unknown := set(named) - backend.queues):
        log.warning("QUEUES does not have %s, so it gets no new tasks", ", ".join(sorted(unknown)))
    if not (named or backend.queues):
        raise CommandError("QUEUES is empty, so name the queues to work on")
    return sorted(set(named) or backend.queues)


def _duties(
    backend: TaskBackend, kv: Client, pool: ProcessPool, queues: list[str], options: dict[str, Any]
) -> list[partial[Coroutine[None, None, None]]]:
    retired = _inspect(backend, kv, queues, adopt=options["adopt"])
    duties = [partial(chores.expire_failures, backend, kv, [*queues, *retired])]
    if databases.with_outbox():
        duties.append(partial(chores.sweep_outbox, backend, kv, pool))
    if options["health_file"]:
        duties.append(partial(chores.show_health, backend, kv, options["health_file"]))
    return duties


def _inspect(backend: TaskBackend, kv: Client, queues: Sequence[str], *, adopt: bool) -> list[str]:
    """Wait for the cluster, and check whose its tasks are. Return the queues that are retired."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    if databases.with_outbox() and not databases.on_own_connections(databases.identity):
        raise CommandError("run `manage.py migrate` first: this database has no outbox")
    with BlockingClient(Client(kv.settings, kv.endpoints)) as client:
        store = Store(client, backend.alias, backend.config)
        store.check_database(adopt=adopt)
        databases.close_pools()
        if not backend.queues:
            return []
        retired = sorted(set(store.queue_names()) - backend.queues - set(queues))
        for name in retired:
            if count := store.queue(name).count():
                advice = f"To run them: manage.py esker_worker {name}"
                log.warning("%d tasks wait in %r, which is not in QUEUES. %s", count, name, advice)
        return retired


def _limits(options: dict[str, Any]) -> ProcessLimits:
    if min(options["concurrency"], options["ttl"]) < 1:
        raise CommandError("--concurrency and --ttl must be at least 1")
    limits = options["time_limit"], options["max_tasks"], options["max_memory"] << 20
    if min(limits) < 0:
        raise CommandError("a limit must be positive, or 0 for none")
    return ProcessLimits(*(limit or None for limit in limits))


def _close_connections() -> None:
    """The system checks may have opened some, which the children must not share."""
    connections.close_all()
    databases.close_pools()
    caches.close_all()


def _cancel_on_signals(task: asyncio.Task[None], on_first: Callable[[], None]) -> None:
    """The first signal starts the drain. Only a second Ctrl-C ends it early."""
    received: list[int] = []

    def handle(number: int, _frame: object) -> None:
        is_second_interrupt = number == signal.SIGINT and received.count(number) == 1
        if (not received or is_second_interrupt) and not task.done():
            task.get_loop().call_soon_threadsafe(task.cancel)
            if not received:
                task.get_loop().call_soon_threadsafe(on_first)
        received.append(number)

    for number in _STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # As by nohup.
            signal.signal(number, handle)
