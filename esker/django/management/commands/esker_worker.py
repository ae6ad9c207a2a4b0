"""`manage.py esker_worker`."""

from __future__ import annotations

import asyncio
import logging
import signal
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from esker.client import Client, Error
from esker.client.runtime.termination import handle_here
from esker.django import cluster, framework
from esker.django.backend import TaskBackend
from esker.django.records import Record
from esker.django.worker import Worker

log = logging.getLogger("esker.django")


class Command(BaseCommand):
    help = "Run the tasks of an esker backend, and enqueue its periodic ones."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("queues", nargs="*", metavar="QUEUE", help="the default is all of QUEUES")
        add("--backend", default="default", help="the alias in TASKS [default]")
        add("--concurrency", type=int, default=4, help="tasks at a time, for each queue [4]")
        add("--drain", type=float, default=25, help="seconds for tasks to finish on SIGTERM [25]")
        add("--ttl", type=int, default=10, help="seconds until a dead worker is noticed [10]")

    def handle(self, *_args: object, **options: Any) -> None:
        alias = options["backend"]
        if alias not in framework.task_backends:
            raise CommandError(f"TASKS has no {alias!r}")
        backend = framework.task_backends[alias]
        if not isinstance(backend, TaskBackend):
            raise CommandError(f"TASKS[{alias!r}] must have the BACKEND esker.django.TaskBackend")
        if min(options["concurrency"], options["ttl"]) < 1:
            raise CommandError("--concurrency and --ttl must be at least 1")
        queues = _chosen(backend, options["queues"])
        self._is_quiet, self._last_problem = not options["verbosity"], ""
        connections.close_all()  # The system checks may have opened some.
        with ExitStack() as stack:
            try:
                # A task that has finished keeps its result through an outage, and is not repeated.
                kv = cluster.connect(
                    backend.config, stack, fail_fast=False, retry_timeout=None, on_retry=self._warn
                )
                asyncio.run(self._work(backend, kv, queues, options))
            except Error as error:
                raise CommandError(str(error)) from error

    async def _work(
        self, backend: TaskBackend, kv: Client, queues: Sequence[str], options: dict[str, Any]
    ) -> None:
        async with kv, AsyncExitStack() as stack:
            worker = Worker(backend, kv, self._report)
            terms = {name: options[name] for name in ("concurrency", "drain", "ttl")}
            running = asyncio.create_task(worker.run(queues, **terms))
            # With the loop's own handlers, a signal to a forked child would stop the worker.
            stop = partial(asyncio.get_running_loop().call_soon_threadsafe, running.cancel)
            for number in (signal.SIGINT, signal.SIGTERM):
                stack.callback(signal.signal, number, signal.getsignal(number))
                handle_here(number, stop)
            schedules = ", ".join(backend.config.schedules) or "none"
            self._say(f"Worker {worker.id}. Queues: {', '.join(queues)}. Schedules: {schedules}.")
            with suppress(asyncio.CancelledError):
                await running

    def _report(self, record: Record) -> None:
        status = "will be retried" if record.status == "READY" else record.status
        self._say(f"{record.task} {record.id} {status}")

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


def _chosen(backend: TaskBackend, named: Sequence[str]) -> list[str]:
    if backend.queues and (unknown := set(named) - backend.queues):
        raise CommandError(f"QUEUES does not have {', '.join(sorted(unknown))}")
    if not (named or backend.queues):
        raise CommandError("QUEUES is empty, so name the queues to work on")
    return sorted(set(named) or backend.queues)
