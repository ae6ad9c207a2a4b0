"""`endpoint status|health|hashkv`: query every endpoint and show one row for each."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, b64
from esker.ctl.options import BAD_FEATURE, ERROR, Group, endpoints, fail, new_client, write_format
from esker.ctl.output import (
    BLANK,
    Bare,
    Field,
    emit,
    header_fields,
    human_seconds,
    with_numbers,
)
from esker.node.runtime.sizes import human_bytes

CLUSTER = click.option("--cluster", is_flag=True, help="query all members of the cluster")


@click.group("endpoint", cls=Group)
@CLUSTER
@click.pass_context
def endpoint(ctx: click.Context, cluster: bool) -> None:
    """Query the state of each endpoint."""
    ctx.meta["eskerctl.cluster"] = cluster


def _query_endpoints(
    cluster: bool, what: str, query: Callable[[Client, str], Any]
) -> tuple[list[tuple[str, Any]], CallError | None]:
    """Query the endpoints concurrently, and return their results in order plus the last error.

    An endpoint that fails is reported on stderr and gets no row.
    """
    if write_format() == "protobuf":
        fail("protobuf not supported as output format", BAD_FEATURE)
    client = new_client()
    targets = endpoints(client, cluster or click.get_current_context().meta["eskerctl.cluster"])
    with ThreadPoolExecutor(max_workers=max(1, len(targets))) as pool:
        futures = [(target, pool.submit(query, client, target)) for target in targets]
    rows, last_error = [], None
    for target, future in futures:
        try:
            rows.append((target, future.result()))
        except CallError as error:
            click.echo(f"Failed to get the {what} of endpoint {target} ({error})", err=True)
            last_error = error
    return rows, last_error


# status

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
    rows, last_error = _query_endpoints(
        cluster, "status", lambda client, url: client.call("maintenance/status", {}, url)
    )
    emit(
        simple=(", ".join(row) for row in _status_rows(rows)),
        json=lambda: [
            {"Endpoint": target, "Status": with_numbers(response)} for target, response in rows
        ],
        fields=_status_fields(rows),
        table=(STATUS_TITLES, _status_rows(rows)),
    )
    if last_error:
        raise click.exceptions.Exit(ERROR)


def _status_rows(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[list[str]]:
    for target, response in rows:
        member = int(response["header"].get("member_id", 0))
        size, in_use = int(response.get("dbSize", 0)), int(response.get("dbSizeInUse", 0))
        downgrade = response.get("downgradeInfo", {})
        yield [
            target,
            f"{member:x}",
            response.get("version", ""),
            response.get("storageVersion", ""),
            human_bytes(size),
            human_bytes(in_use),
            f"{100 - in_use * 100 // size if size else 0}%",
            human_bytes(int(response.get("dbSizeQuota", 0))),
            str(member == int(response.get("leader", 0))).lower(),
            str(response.get("isLearner", False)).lower(),
            str(response.get("raftTerm", 0)),
            str(response.get("raftIndex", 0)),
            str(response.get("raftAppliedIndex", 0)),
            ", ".join(response.get("errors", [])),
            downgrade.get("targetVersion", ""),
            str(downgrade.get("enabled", False)).lower(),
        ]


def _status_fields(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[Field]:
    for target, response in rows:
        yield from header_fields(response)
        yield "Version", response.get("version", "")
        yield "StorageVersion", response.get("storageVersion", "")
        yield "DBSize", int(response.get("dbSize", 0))
        yield "DBSizeInUse", int(response.get("dbSizeInUse", 0))
        yield "DBSizeQuota", int(response.get("dbSizeQuota", 0))
        yield "Leader", int(response.get("leader", 0))
        yield "IsLearner", response.get("isLearner", False)
        yield "RaftIndex", int(response.get("raftIndex", 0))
        yield "RaftTerm", int(response.get("raftTerm", 0))
        yield "RaftAppliedIndex", int(response.get("raftAppliedIndex", 0))
        yield "Errors", Bare(f"[{' '.join(response.get('errors', []))}]")
        yield "Endpoint", target
        downgrade = response.get("downgradeInfo", {})
        yield "DowngradeTargetVersion", downgrade.get("targetVersion", "")
        yield "DowngradeEnabled", downgrade.get("enabled", False)
        yield BLANK


# health


class ProbeResult(NamedTuple):
    took: float
    error: str


@endpoint.command("health")
@CLUSTER
def health(cluster: bool) -> None:
    """Read a key through each endpoint and report its health and latency."""
    rows, _ = _query_endpoints(cluster, "health", _probe)
    emit(
        simple=[],
        json=lambda: [
            {"endpoint": target, "health": not probe.error, "took": human_seconds(probe.took)}
            | ({"error": probe.error} if probe.error else {})
            for target, probe in rows
        ],
        fields=_health_fields(rows),
        table=(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), _health_rows(rows)),
    )
    if write_format() == "simple":
        for target, probe in rows:
            click.echo(_health_line(target, probe), err=bool(probe.error))
    if any(probe.error for _, probe in rows):
        fail("unhealthy cluster")


def _probe(client: Client, target: str) -> ProbeResult:
    """Do a linearizable read, which needs a quorum, and then check for alarms."""
    started = time.monotonic()
    try:
        client.call("kv/range", {"key": b64(b"health")}, target)
        alarms = client.call("maintenance/alarm", {"action": "GET"}, target).get("alarms", [])
    except CallError as error:
        # Permission denied counts as healthy: a quorum confirmed the read before that check.
        error_text = "" if error.message.endswith("permission denied") else str(error)
        return ProbeResult(time.monotonic() - started, error_text)
    active = "".join(alarm.get("alarm", "NONE") + " " for alarm in alarms)
    return ProbeResult(time.monotonic() - started, f"Active Alarm(s): {active}" if active else "")


def _health_line(target: str, probe: ProbeResult) -> str:
    if probe.error:
        return f"{target} is unhealthy: failed to commit proposal: {probe.error}"
    took = human_seconds(probe.took)
    return f"{target} is healthy: successfully committed proposal: took = {took}"


def _health_rows(rows: Sequence[tuple[str, ProbeResult]]) -> list[tuple[object, ...]]:
    return [
        (target, not probe.error, human_seconds(probe.took), probe.error) for target, probe in rows
    ]


def _health_fields(rows: Sequence[tuple[str, ProbeResult]]) -> Iterator[Field]:
    for target, probe in rows:
        yield "Endpoint", target
        yield "Health", not probe.error
        yield "Took", Bare(human_seconds(probe.took))
        yield "Error", Bare(probe.error)
        yield BLANK


# hashkv


@endpoint.command("hashkv")
@CLUSTER
@click.option("--rev", default=0, help="hash the history up to this revision (default: latest)")
def hashkv(cluster: bool, rev: int) -> None:
    """Show the hash of each endpoint's history. Members with equal data have equal hashes."""
    body = {"revision": rev}
    rows, last_error = _query_endpoints(
        cluster, "hash", lambda client, url: client.call("maintenance/hashkv", body, url)
    )
    cells = [
        (target, str(response.get("hash", 0)), str(response.get("hash_revision", 0)))
        for target, response in rows
    ]
    emit(
        simple=map(", ".join, cells),
        json=lambda: [
            {"Endpoint": target, "HashKV": with_numbers(response)} for target, response in rows
        ],
        fields=_hash_fields(rows),
        table=(("ENDPOINT", "HASH", "HASH REVISION"), cells),
    )
    if last_error:
        raise last_error


def _hash_fields(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[Field]:
    for target, response in rows:
        yield from header_fields(response)
        yield "Endpoint", target
        yield "Hash", response.get("hash", 0)
        yield "HashRevision", int(response.get("hash_revision", 0))
        yield BLANK
