"""The commands `endpoint status|health|hashkv`: ask each endpoint, and show one row for each.

An endpoint is the address of a member. Other commands need the answer of one member only. These
commands show how the members differ.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, b64
from esker.ctl.options import BAD_FEATURE, ERROR, Group, client, endpoints, fail, write_format
from esker.ctl.output import (
    BLANK,
    Bare,
    Field,
    emit,
    header_fields,
    human_seconds,
    numbered,
)
from esker.node.runtime.sizes import human_bytes

CLUSTER = click.option("--cluster", is_flag=True, help="ask all members of the cluster")


@click.group("endpoint", cls=Group)
@CLUSTER
@click.pass_context
def endpoint(ctx: click.Context, cluster: bool) -> None:
    """Ask each endpoint about itself."""
    ctx.meta["eskerctl.cluster"] = cluster


def _ask(
    cluster: bool, what: str, ask: Callable[[Client, str], Any]
) -> tuple[list[tuple[str, Any]], CallError | None]:
    """Call `ask` for each endpoint, and return the answers in the order of the endpoints. An
    endpoint that fails is named on stderr and has no row in the result. The second result is the
    error of the last endpoint that failed, if any.
    """
    if write_format() == "protobuf":
        fail("protobuf not supported as output format", BAD_FEATURE)
    caller = client()
    targets = endpoints(caller, cluster or click.get_current_context().meta["eskerctl.cluster"])
    with ThreadPoolExecutor(max_workers=max(1, len(targets))) as pool:
        asked = [(target, pool.submit(ask, caller, target)) for target in targets]
    rows, problem = [], None
    for target, answer in asked:
        try:
            rows.append((target, answer.result()))
        except CallError as error:
            click.echo(f"Failed to get the {what} of endpoint {target} ({error})", err=True)
            problem = error
    return rows, problem


# status

STATUS_TITLES = (
    "ENDPOINT",
    "ID",
    "VERSION",
    "DB SIZE",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
)


@endpoint.command("status")
@CLUSTER
def status(cluster: bool) -> None:
    """Show the version, database size, role, log position and errors of each endpoint."""
    rows, problem = _ask(
        cluster, "status", lambda caller, at: caller.call("maintenance/status", {}, at)
    )
    emit(
        simple=(", ".join(row) for row in _status_rows(rows)),
        json=lambda: [{"Endpoint": target, "Status": numbered(answer)} for target, answer in rows],
        fields=_status_fields(rows),
        table=(STATUS_TITLES, _status_rows(rows)),
    )
    if problem:
        raise click.exceptions.Exit(ERROR)


def _status_rows(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[list[str]]:
    for target, answer in rows:
        member = int(answer["header"].get("member_id", 0))
        yield [
            target,
            f"{member:x}",
            answer.get("version", ""),
            human_bytes(int(answer.get("dbSize", 0))),
            str(member == int(answer.get("leader", 0))).lower(),
            str(answer.get("isLearner", False)).lower(),
            str(answer.get("raftTerm", 0)),
            str(answer.get("raftIndex", 0)),
            str(answer.get("raftAppliedIndex", 0)),
            ", ".join(answer.get("errors", [])),
        ]


def _status_fields(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[Field]:
    for target, answer in rows:
        yield from header_fields(answer)
        yield "Version", answer.get("version", "")
        yield "DBSize", int(answer.get("dbSize", 0))
        yield "DBSizeInUse", int(answer.get("dbSizeInUse", 0))
        yield "Leader", int(answer.get("leader", 0))
        yield "IsLearner", answer.get("isLearner", False)
        yield "RaftIndex", int(answer.get("raftIndex", 0))
        yield "RaftTerm", int(answer.get("raftTerm", 0))
        yield "RaftAppliedIndex", int(answer.get("raftAppliedIndex", 0))
        yield "Errors", answer.get("errors", [])
        yield "Endpoint", target
        yield BLANK


# health


class ProbeResult(NamedTuple):
    took: float
    error: str


@endpoint.command("health")
@CLUSTER
def health(cluster: bool) -> None:
    """Read a key through each endpoint, and show whether it is healthy and how long the read
    took.
    """
    rows, _ = _ask(cluster, "health", _probe)
    emit(
        simple=[],
        json=lambda: [
            {"endpoint": target, "health": not one.error, "took": human_seconds(one.took)}
            | ({"error": one.error} if one.error else {})
            for target, one in rows
        ],
        fields=_health_fields(rows),
        table=(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), _health_rows(rows)),
    )
    if write_format() == "simple":
        for target, one in rows:
            click.echo(_health_line(target, one), err=bool(one.error))
    if any(one.error for _, one in rows):
        fail("unhealthy cluster")


def _probe(caller: Client, target: str) -> ProbeResult:
    """Read a key, which need not exist, and then check the alarms. The read is linearizable, so
    a quorum of the members must confirm it.
    """
    begun = time.monotonic()
    try:
        caller.call("kv/range", {"key": b64(b"health")}, target)
        alarms = caller.call("maintenance/alarm", {"action": "GET"}, target).get("alarms", [])
    except CallError as error:
        # A missing permission does not mean that the member is unhealthy. A quorum has confirmed
        # the read.
        error_text = "" if error.message.endswith("permission denied") else str(error)
        return ProbeResult(time.monotonic() - begun, error_text)
    active = ", ".join(alarm.get("alarm", "NONE") for alarm in alarms)
    return ProbeResult(time.monotonic() - begun, f"Active Alarm(s): {active}" if active else "")


def _health_line(target: str, one: ProbeResult) -> str:
    if one.error:
        return f"{target} is unhealthy: failed to commit proposal: {one.error}"
    took = human_seconds(one.took)
    return f"{target} is healthy: successfully committed proposal: took = {took}"


def _health_rows(rows: Sequence[tuple[str, ProbeResult]]) -> list[tuple[object, ...]]:
    return [(target, not one.error, human_seconds(one.took), one.error) for target, one in rows]


def _health_fields(rows: Sequence[tuple[str, ProbeResult]]) -> Iterator[Field]:
    for target, one in rows:
        yield "Endpoint", target
        yield "Health", not one.error
        yield "Took", Bare(human_seconds(one.took))
        yield "Error", Bare(one.error)
        yield BLANK


# hashkv


@endpoint.command("hashkv")
@CLUSTER
@click.option("--rev", default=0, help="hash the history up to this revision (the latest)")
def hashkv(cluster: bool, rev: int) -> None:
    """Show the hash of each endpoint's history. Members with equal data have equal hashes."""
    body = {"revision": rev}
    rows, problem = _ask(
        cluster, "hash", lambda caller, at: caller.call("maintenance/hashkv", body, at)
    )
    emit(
        simple=(f"{target}, {answer.get('hash', 0)}" for target, answer in rows),
        json=lambda: [{"Endpoint": target, "HashKV": numbered(answer)} for target, answer in rows],
        fields=_hash_fields(rows),
        table=(("ENDPOINT", "HASH"), [(target, answer.get("hash", 0)) for target, answer in rows]),
    )
    if problem:
        raise problem


def _hash_fields(rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[Field]:
    for target, answer in rows:
        yield from header_fields(answer)
        yield "Endpoint", target
        yield "Hash", answer.get("hash", 0)
        yield BLANK
