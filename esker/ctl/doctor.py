"""`doctor`: check a running cluster and suggest a fix for each problem.

Every member is sampled twice, a few seconds apart, to measure database growth. Only the API,
/metrics and /version are used, so the command also works against etcd.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import click

from esker.ctl.client import CallError, Client, Unreachable
from esker.ctl.findings import Headroom, MemberFacts, Problem, examine, headrooms
from esker.ctl.locate import MemberNotFound, locate
from esker.ctl.options import ERROR, Command, new_client
from esker.ctl.output import emit
from esker.ctl.progress import waiting
from esker.ctl.quota import reported_quota
from esker.node.runtime.sizes import human_bytes

_DENIED = ("permission denied", "user name is empty", "user name not found", "user not found")
_FSYNC_BUCKETS = re.compile(
    rb'^etcd_disk_wal_fsync_duration_seconds_bucket\{le="([^"]+)"\} (\S+)', re.MULTILINE
)


@click.command("doctor", cls=Command)
@click.option(
    "--seconds", default=3.0, type=click.FloatRange(0.1, 600), help="time between the two samples"
)
def doctor(seconds: float) -> None:
    """Check a running cluster and suggest a fix for each problem.

    Exits with 1 if a problem needs an operator's attention.
    """
    client = new_client()
    listed = client.call("cluster/member/list", {}).get("members", [])
    members = sorted(filter(_client_urls, listed), key=_client_urls)
    with (
        waiting(f"checking {len(members)} members"),
        ThreadPoolExecutor(max_workers=max(1, len(members))) as pool,
    ):
        started = time.monotonic()
        first = list(pool.map(lambda member: _status(client, member), members))
        time.sleep(seconds)
        elapsed = time.monotonic() - started
        second = list(pool.map(lambda member: _status(client, member), members))
        # Under write load the members are at different revisions. Compare hashes at one that
        # all of them have.
        revision = min((member.revision for member in second if not member.error), default=0)
        second = list(pool.map(lambda member: _with_details(client, member, revision), second))
    member_headrooms, problems = headrooms(first, second, elapsed), examine(first, second, elapsed)
    skipped = [f"{member.endpoint}: {what}" for member in second for what in member.skipped]
    emit(
        simple=_lines(member_headrooms, problems, skipped, len(members)),
        json=lambda: {
            "healthy": not problems,
            "headroom": [headroom._asdict() for headroom in member_headrooms],
            "problems": [
                {
                    "severity": each.severity.name.lower(),
                    "what": each.what,
                    "solution": each.solution,
                }
                for each in problems
            ],
            "skipped": skipped,
        },
        fields=[
            *(("Headroom", _headroom_line(headroom)) for headroom in member_headrooms),
            *((each.severity.name, each.what) for each in problems),
            *(("Skipped", what) for what in skipped),
        ],
    )
    if any(each.severity.needs_operator for each in problems):
        raise click.exceptions.Exit(ERROR)


def _lines(
    member_headrooms: Sequence[Headroom],
    problems: Sequence[Problem],
    skipped: Sequence[str],
    members: int,
) -> Iterator[str]:
    yield from map(_headroom_line, member_headrooms)
    yield from (f"skipped  {what}" for what in skipped)
    if not problems:
        yield f"Checked {members} members: no problems found."
    for each in problems:
        yield f"{each.severity.name.lower():<8} {each.what}"
        yield f"         {each.solution}"


def _headroom_line(headroom: Headroom) -> str:
    if headroom.left is None:
        return f"{headroom.endpoint}: no known quota."
    left = f"{human_bytes(headroom.left)} left of the {human_bytes(headroom.quota)} quota"
    return f"{headroom.endpoint}: {left}. The database {headroom.forecast}."


def _client_urls(member: Mapping[str, Any]) -> list[str]:
    return list(member.get("clientURLs", []))


def _status(client: Client, member: Mapping[str, Any]) -> MemberFacts:
    try:
        url, status = locate(client, member)
    except MemberNotFound as error:
        return MemberFacts(_client_urls(member)[0], error=str(error))
    size = int(status.get("dbSize", 0))
    return MemberFacts(
        url,
        version=status.get("version", ""),
        leader=int(status.get("leader", 0)),
        applied=int(status.get("raftAppliedIndex", 0)),
        revision=int(status["header"].get("revision", 0)),
        size=size,
        in_use=int(status.get("dbSizeInUse", size)),
        quota=int(status.get("dbSizeQuota", 0)),
    )


def _with_details(client: Client, member: MemberFacts, revision: int) -> MemberFacts:
    """Add the facts that the status lacks, where available.

    An etcd learner serves only its status, a member without a leader cannot list alarms, hashing a
    large history can time out, and etcd may serve its pages on another port.
    """
    if member.error:
        return member
    url, skipped = member.endpoint, []

    def optional(what: str, fetch: Callable[[], Any], default: Any) -> Any:
        try:
            return fetch()
        except CallError as error:
            _raise_if_denied(error)
            skipped.append(what.format("no response" if isinstance(error, Unreachable) else error))
            return default

    hashed: MemberFacts = optional(
        "the comparison of its data ({})", lambda: _with_hash(client, member, revision), member
    )
    alarms = optional(
        "alarms ({})", lambda: client.call("maintenance/alarm", {"action": "GET"}, url), {}
    )
    unknown = "fsync latency" if member.quota else "the quota and fsync latency"
    metrics = optional(
        f"{unknown}, because /metrics is not available on this port ({{}})",
        lambda: client.get_page("/metrics", url),
        b"",
    )
    version = metrics and optional("/version ({})", lambda: client.get_page("/version", url), b"")
    return hashed._replace(
        is_esker=b'"esker"' in version,
        skipped=tuple(skipped),
        quota=reported_quota(member.quota, metrics),
        keeps_all_history=b"\nesker_auto_compaction_enabled 0" in metrics,
        fsync_p99_seconds=_p99(_FSYNC_BUCKETS.findall(metrics)),
        alarms=tuple(sorted({alarm.get("alarm", "") for alarm in alarms.get("alarms", [])})),
    )


def _with_hash(client: Client, member: MemberFacts, revision: int) -> MemberFacts:
    """Add the history hash at `revision`, or at the current revision if that was compacted."""
    try:
        response = client.call("maintenance/hashkv", {"revision": str(revision)}, member.endpoint)
    except CallError as error:
        if "required revision has been compacted" not in error.message:
            raise
        response = client.call("maintenance/hashkv", {}, member.endpoint)
        # Before 3.6, etcd reports the hashed revision only in the header.
        revision = int(response.get("hash_revision", response["header"]["revision"]))
    return member._replace(
        compact_revision=max(0, int(response.get("compact_revision", 0))),
        hash=int(response.get("hash", 0)),
        hash_revision=revision,
    )


def _raise_if_denied(error: CallError) -> None:
    """Let a permission error end the command: it says nothing about the member's health, and the
    report would be misleadingly incomplete.
    """
    if error.message.endswith(_DENIED):
        raise error


def _p99(buckets: Sequence[tuple[bytes, bytes]]) -> float:
    """Return the upper bound of the histogram bucket that holds p99, or 0 without samples.

    >>> _p99([(b"0.001", b"90"), (b"0.002", b"99"), (b"+Inf", b"100")])
    0.002
    """
    counts = [(float(limit), float(count)) for limit, count in buckets]
    total = counts[-1][1] if counts else 0.0
    return next((limit for limit, count in counts if total and count >= 0.99 * total), 0.0)
