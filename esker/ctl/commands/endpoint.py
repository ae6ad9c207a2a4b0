"""`endpoint status|health|hashkv`: query every endpoint and show one row for each."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import click

from esker.client import BlockingClient, Error, PermissionDenied, rpcs
from esker.ctl.options import (
    BAD_FEATURE,
    ERROR,
    error_text,
    fail,
    new_client,
    write_format,
)
from esker.ctl.output import BLANK, Bare, Field, as_json, emit, header_fields, human_seconds
from esker.ctl.parsing import Group
from esker.ctl.targets import Target, targets
from esker.objects.units import human_bytes
from esker.protocol import messages as m

Result = TypeVar("Result")

CLUSTER = click.option("--cluster", is_flag=True, help="query all members of the cluster")


@click.group("endpoint", cls=Group)
def endpoint() -> None:
    """Query the state of each endpoint."""


def _query_endpoints(
    cluster: bool, what: str, query: Callable[[Target], Result]
) -> tuple[list[tuple[str, Result]], Error | None]:
    """Query the endpoints concurrently, and return their results in order plus the last error.

    An endpoint that fails is reported on stderr and gets no row.
    """
    if write_format() == "protobuf":
        fail("protobuf not supported as output format", BAD_FEATURE)
    found = targets(new_client(), cluster)
    with ThreadPoolExecutor(max_workers=max(1, len(found))) as pool:
        futures = [pool.submit(query, target) for target in found]
    rows, last_error = [], None
    for target, future in zip(found, futures, strict=True):
        try:
            rows.append((target.name, future.result()))
        except Error as error:
            problem = f"Failed to get the {what} of endpoint {target.name}"
            click.echo(f"{problem} ({error_text(error)})", err=True)
            last_error = error
    return rows, last_error


STATUS_TITLES = (
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
)


@endpoint.command("status")
@CLUSTER
def status(cluster: bool) -> None:
    """Show the version, database size, role, log position and errors of each endpoint."""
    rows, last_error = _query_endpoints(cluster, "status", Target.status)
    emit(
        simple=(", ".join(row) for row in _status_rows(rows)),
        json=lambda: [
            {"Endpoint": target, "Status": as_json(response)} for target, response in rows
        ],
        fields=_status_fields(rows),
        table=(STATUS_TITLES, _status_rows(rows)),
    )
    if last_error:
        raise click.exceptions.Exit(ERROR)


def _status_rows(rows: Sequence[tuple[str, m.StatusResponse]]) -> Iterator[list[str]]:
    for target, response in rows:
        member = response.header.member_id
        size, in_use = response.dbSize, response.dbSizeInUse
        downgrade = response.downgradeInfo or m.DowngradeInfo()
        yield [
            target,
            f"{member:x}",
            response.version,
            response.storageVersion,
            human_bytes(size),
            human_bytes(in_use),
            f"{100 - in_use * 100 // size if size else 0}%",
            human_bytes(response.dbSizeQuota),
            str(member == response.leader).lower(),
            str(response.isLearner).lower(),
            str(response.raftTerm),
            str(response.raftIndex),
            str(response.raftAppliedIndex),
            ", ".join(response.errors),
            downgrade.targetVersion,
            str(downgrade.enabled).lower(),
        ]


def _status_fields(rows: Sequence[tuple[str, m.StatusResponse]]) -> Iterator[Field]:
    for target, response in rows:
        yield from header_fields(response)
        yield "Version", response.version
        yield "StorageVersion", response.storageVersion
        yield "DBSize", response.dbSize
        yield "DBSizeInUse", response.dbSizeInUse
        yield "DBSizeQuota", response.dbSizeQuota
        yield "Leader", response.leader
        yield "IsLearner", response.isLearner
        yield "RaftIndex", response.raftIndex
        yield "RaftAppliedIndex", response.raftAppliedIndex
        yield "Errors", Bare(f"[{' '.join(response.errors)}]")
        yield "Endpoint", target
        downgrade = response.downgradeInfo or m.DowngradeInfo()
        yield "DowngradeTargetVersion", downgrade.targetVersion
        yield "DowngradeEnabled", downgrade.enabled
        yield BLANK


@endpoint.command("health")
@CLUSTER
def health(cluster: bool) -> None:
    """Read a key through each endpoint and report its health and latency."""
    probes, _ = _query_endpoints(cluster, "health", _probe)
    rows = [(target, not error, human_seconds(took), error) for target, (took, error) in probes]
    emit(
        simple=[],
        json=lambda: [
            {"endpoint": target, "health": healthy, "took": took}
            | ({"error": error} if error else {})
            for target, healthy, took, error in rows
        ],
        fields=_health_fields(rows),
        table=(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows),
    )
    for target, healthy, took, error in rows if write_format() == "simple" else ():
        if healthy:
            click.echo(f"{target} is healthy: successfully committed proposal: took = {took}")
        else:
            click.echo(f"{target} is unhealthy: failed to commit proposal: {error}", err=True)
    if any(error for *_, error in rows):
        fail("unhealthy cluster")


def _probe(target: Target) -> tuple[float, str]:
    """Return how many seconds the check took, and any problem."""
    started = time.monotonic()
    try:
        problem = _relayed_problem(target) if target.relayed else _problem(target.direct())
    except Error as error:
        problem = error_text(error)
    return time.monotonic() - started, problem


def _problem(client: BlockingClient) -> str:
    """Read with a quorum, and check for alarms."""
    try:
        client.get("health")
        alarms = client.call(rpcs.ALARM).alarms
    except PermissionDenied:
        return ""  # That counts as healthy: a quorum confirmed the read before this check.
    active = "".join(f"{m.AlarmType(alarm.alarm).name} " for alarm in alarms)
    return f"Active Alarm(s): {active}" if active else ""


def _relayed_problem(target: Target) -> str:
    """A read cannot be relayed, so the member itself only shows that it follows a leader."""
    status = target.status()
    return ", ".join(status.errors) or _problem(target.client)


def _health_fields(rows: Sequence[tuple[str, bool, str, str]]) -> Iterator[Field]:
    for target, healthy, took, error in rows:
        yield "Endpoint", target
        yield "Health", healthy
        yield "Took", Bare(took)
        yield "Error", Bare(error)
        yield BLANK


@endpoint.command("hashkv")
@CLUSTER
@click.option("--rev", default=0, help="hash the history up to this revision (default: latest)")
def hashkv(cluster: bool, rev: int) -> None:
    """Show the hash of each endpoint's history. Members with equal data have equal hashes."""
    rows, last_error = _query_endpoints(
        cluster, "hash", lambda target: target.direct().call(rpcs.HASH_KV, m.HashKVRequest(rev))
    )
    cells = [(target, str(response.hash), str(response.hash_revision)) for target, response in rows]
    emit(
        simple=map(", ".join, cells),
        json=lambda: [
            {"Endpoint": target, "HashKV": as_json(response)} for target, response in rows
        ],
        fields=_hash_fields(rows),
        table=(("ENDPOINT", "HASH", "HASH REVISION"), cells),
    )
    if last_error:
        raise last_error


def _hash_fields(rows: Sequence[tuple[str, m.HashKVResponse]]) -> Iterator[Field]:
    for target, response in rows:
        yield from header_fields(response)
        yield "Endpoint", target
        yield "Hash", response.hash
        yield "HashRevision", response.hash_revision
        yield BLANK
