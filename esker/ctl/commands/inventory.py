"""`queue list|jobs|retry|remove|export`, `schedules` and `locks`."""

from __future__ import annotations

import dataclasses
import os
import signal
from collections.abc import Callable, Sequence
from itertools import islice
from typing import get_args

import click

from esker.client import BlockingClient, Client
from esker.client.recipes.queues.records import JobState
from esker.ctl.inventory import rows
from esker.ctl.inventory.search import Inventory, search
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    confirm,
    fail,
    new_client,
    takes,
    until_interrupted,
)
from esker.ctl.output import emit
from esker.ctl.parsing import Command, Group
from esker.ctl.views import inventory as view
from esker.objects.quoting import quoted

_NAMESPACE = click.option("--namespace", default="", help="the namespace of the program's client")
_ALL_DEAD = click.option("--dead", is_flag=True, help="all dead letters, instead of IDs")


def _client(namespace: str, *, table: bool = True) -> BlockingClient:
    settings = dataclasses.replace(
        new_client(table=table).settings, namespace=os.fsencode(namespace)
    )
    return click.get_current_context().with_resource(BlockingClient(Client(settings)))


def _search(client: BlockingClient, args: Sequence[str]) -> Inventory:
    if len(args) > 1:
        fail("give at most one prefix", BAD_ARGUMENTS)
    found = search(client, os.fsencode("".join(args)))
    for note in rows.gaps(found):
        click.echo(note, err=True)
    return found


@click.command("schedules", cls=Command)
@ARGS
@_NAMESPACE
def schedules(args: Sequence[str], namespace: str) -> None:
    """List schedules, with their last and next ticks: schedules [prefix]."""
    view.show_schedules(rows.schedule_rows(_search(_client(namespace), args)))


@click.command("locks", cls=Command)
@ARGS
@_NAMESPACE
def locks(args: Sequence[str], namespace: str) -> None:
    """List the holders and waiters of locks, semaphores and elections: locks [prefix]."""
    view.show_locks(rows.lock_rows(_search(_client(namespace), args)))


@click.group("queue", cls=Group)
def queue() -> None:
    """List queues and jobs, retry or remove dead letters, and export metrics."""


@queue.command("list")
@ARGS
@_NAMESPACE
def list_queues(args: Sequence[str], namespace: str) -> None:
    """List queues, with their jobs by state: queue list [prefix]."""
    client = _client(namespace)
    names = sorted(_search(client, args).queues)
    view.show_queues([rows.queue_row(client, name) for name in names])


@queue.command("jobs")
@takes("name", error="queue jobs needs the name of a queue")
@_NAMESPACE
@click.option("--state", type=click.Choice(get_args(JobState)), help="only jobs in this state")
@click.option("--limit", default=100, type=click.IntRange(0), help="0 means no limit [100]")
@click.option("--long", is_flag=True, help="also show payloads and whole errors")
def list_jobs(name: str, namespace: str, state: JobState | None, limit: int, long: bool) -> None:
    """List a queue's jobs, without taking them: queue jobs <queue>."""
    jobs = _client(namespace).queue(os.fsencode(name)).list(state)
    shown = [rows.JobRow.of(job) for job in islice(jobs, limit or None)]
    view.show_jobs(shown, is_long=long)
    if not (shown or state):
        click.echo("It has no jobs. `eskerctl queue list` shows the queues that do.", err=True)
    if next(jobs, None):
        click.echo("There are more jobs: raise --limit, or give a --state.", err=True)


@queue.command("retry")
@ARGS
@_NAMESPACE
@_ALL_DEAD
def retry(args: Sequence[str], namespace: str, dead: bool) -> None:
    """Run dead letters or delayed jobs now: queue retry <queue> <ID ...|--dead>."""
    name, ids = _targets(args, dead)
    jobs = _client(namespace, table=False).queue(name)
    if dead:
        _show_count("retried", jobs.retry_dead())
    else:
        _each("retried", jobs.retry, ids, "not dead or delayed, or another job has the ID")


@queue.command("remove")
@ARGS
@_NAMESPACE
@_ALL_DEAD
@click.option("-y", "--yes", is_flag=True, help="do not ask before removing all dead letters")
def remove(args: Sequence[str], namespace: str, dead: bool, yes: bool) -> None:
    """Delete jobs, or stop running ones: queue remove <queue> <ID ...|--dead>."""
    name, ids = _targets(args, dead)
    jobs = _client(namespace, table=False).queue(name)
    if dead:
        if not yes:
            confirm(f"Remove all {jobs.stats().dead} dead letters of {quoted(name)}?")
        _show_count("removed", jobs.remove_dead())
    else:
        _each("removed", jobs.remove, ids, "not in the queue")


def _targets(args: Sequence[str], dead: bool) -> tuple[bytes, Sequence[str]]:
    if not args or dead == (len(args) > 1):
        fail("give a queue, and either the IDs of jobs or --dead", BAD_ARGUMENTS)
    return os.fsencode(args[0]), args[1:]


def _each(verb: str, action: Callable[[str], bool], ids: Sequence[str], problem: str) -> None:
    missed = [job_id for job_id in ids if not action(job_id)]
    _show_count(verb, len(ids) - len(missed))
    if missed:
        fail(f"{', '.join(map(quoted, missed))}: {problem}")


def _show_count(verb: str, count: int) -> None:
    emit(simple=[f"{verb} {count}"], json=lambda: {verb: count}, fields=[(verb.title(), count)])


@queue.command("export")
@ARGS
@_NAMESPACE
@click.option("--listen-metrics", required=True, help="HOST:PORT to serve /metrics on")
@until_interrupted
def export(args: Sequence[str], namespace: str, listen_metrics: str) -> None:
    """Serve the queues' metrics to Prometheus until interrupted: queue export [prefix ...]."""
    # Only this command needs prometheus_client, which is slow to import.
    from esker.ctl.inventory.metrics import QueueMetrics
    from esker.ctl.listening import serve_metrics

    # An outage should be reported within a scrape's timeout.
    client = _client(namespace, table=False).with_options(retry_timeout=2)
    serve_metrics(listen_metrics, QueueMetrics(client, [*map(os.fsencode, args)] or [b""]))
    while True:
        signal.pause()
