"""The command `doctor`: examines a running cluster, and names each problem with the command that
solves it.

The command asks every member twice, some seconds apart. So it can tell how fast the database grows.
It works for esker and for etcd: everything comes from the API and the pages /metrics and /version.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import click

from esker.ctl.client import CallError, Client
from esker.ctl.findings import Headroom, MemberFacts, Problem, examine, headrooms
from esker.ctl.options import ERROR, Command, client
from esker.ctl.output import emit
from esker.ctl.progress import waiting
from esker.ctl.quota import NO_QUOTA
from esker.node.runtime.sizes import human_bytes

_QUOTA = re.compile(rb"^etcd_server_quota_backend_bytes (\S+)", re.MULTILINE)
_SYNCS = re.compile(
    rb'^etcd_disk_wal_fsync_duration_seconds_bucket\{le="([^"]+)"\} (\S+)', re.MULTILINE
)


@click.command("doctor", cls=Command)
@click.option(
    "--seconds", default=3.0, type=click.FloatRange(0.1, 600), help="time between two answers"
)
def doctor(seconds: float) -> None:
    """Examine a running cluster, and show how to solve each problem. The exit code is 1 if there
    is a problem that needs an operator.
    """
    caller = client()
    listed = caller.call("cluster/member/list", {}).get("members", [])
    members = sorted(member["clientURLs"] for member in listed if member.get("clientURLs"))
    with (
        waiting(f"examining {len(members)} members"),
        ThreadPoolExecutor(max_workers=max(1, len(members))) as pool,
    ):
        begun = time.monotonic()
        first = list(pool.map(lambda urls: _status(caller, urls), members))
        time.sleep(seconds)
        elapsed = time.monotonic() - begun
        second = list(pool.map(lambda urls: _status(caller, urls), members))
        # While clients write, each member has another newest revision. Hashes can be compared only
        # at a revision that all members have.
        revision = min((member.revision for member in second if not member.error), default=0)
        second = list(pool.map(lambda member: _completed(caller, member, revision), second))
    rooms, problems = headrooms(first, second, elapsed), examine(first, second, elapsed)
    emit(
        simple=_lines(rooms, problems, len(members)),
        json=lambda: {
            "healthy": not problems,
            "headroom": [room._asdict() for room in rooms],
            "problems": [
                {
                    "severity": each.severity.name.lower(),
                    "what": each.what,
                    "solution": each.solution,
                }
                for each in problems
            ],
        },
        fields=[
            *(("Headroom", _headroom_line(room)) for room in rooms),
            *((each.severity.name, each.what) for each in problems),
        ],
    )
    if any(each.severity.needs_operator for each in problems):
        raise click.exceptions.Exit(ERROR)


def _lines(rooms: Sequence[Headroom], problems: Sequence[Problem], members: int) -> Iterator[str]:
    yield from map(_headroom_line, rooms)
    if not problems:
        yield f"{members} members were examined. No problem was found."
    for each in problems:
        yield f"{each.severity.name.lower():<8} {each.what}"
        yield f"         {each.solution}"


def _headroom_line(room: Headroom) -> str:
    if room.left is None:
        return f"{room.endpoint}: no quota is known."
    left = f"{human_bytes(room.left)} of the quota ({human_bytes(room.quota)}) are left"
    return f"{room.endpoint}: {left}. The database {room.forecast}."


def _status(caller: Client, urls: Sequence[str]) -> MemberFacts:
    """Return the status of one member, from the first of its URLs that answers."""
    errors = []
    for url in urls:
        try:
            status = caller.call("maintenance/status", {}, url)
        except CallError as error:
            errors.append(str(error))
            continue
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
    return MemberFacts(urls[0], error="; ".join(errors))


def _completed(caller: Client, member: MemberFacts, revision: int) -> MemberFacts:
    """Add the facts that are not in the status. They may be missing: a learner of etcd tells only
    its status, a member without a leader knows no alarms, and a large history needs a long time for
    its hash.
    """
    if member.error:
        return member
    url = member.endpoint
    hashed: MemberFacts = _optional(lambda: _hashed(caller, member, revision), member)
    alarms = _optional(lambda: caller.call("maintenance/alarm", {"action": "GET"}, url), {})
    metrics = _optional(lambda: caller.page("/metrics", url), b"")
    found = _QUOTA.search(metrics)
    quota = member.quota or (int(float(found[1])) if found else 0)
    return hashed._replace(
        is_esker=b'"esker"' in _optional(lambda: caller.page("/version", url), b""),
        quota=quota if 0 < quota < NO_QUOTA else 0,
        keeps_all_history=b"\nesker_auto_compaction_enabled 0" in metrics,
        sync_seconds=_percentile(_SYNCS.findall(metrics)),
        alarms=tuple(sorted({alarm.get("alarm", "") for alarm in alarms.get("alarms", [])})),
    )


def _hashed(caller: Client, member: MemberFacts, revision: int) -> MemberFacts:
    """Add the hash of the history up to `revision`. If this revision is compacted, add the hash up
    to the member's newest revision.
    """
    try:
        answer = caller.call("maintenance/hashkv", {"revision": str(revision)}, member.endpoint)
    except CallError as error:
        if "required revision has been compacted" not in error.message:
            raise
        answer = caller.call("maintenance/hashkv", {}, member.endpoint)
        # Before 3.6, etcd names the revision of the hash only in the header.
        revision = int(answer.get("hash_revision", answer["header"]["revision"]))
    return member._replace(
        compact_revision=max(0, int(answer.get("compact_revision", 0))),
        hash=int(answer.get("hash", 0)),
        hash_revision=revision,
    )


def _optional(ask: Callable[[], Any], missing: Any) -> Any:
    """Return the answer, or `missing` if the member cannot give it. A user who may not see these
    facts gets the error, because the examination would say too little.
    """
    try:
        return ask()
    except CallError as error:
        if "permission denied" in error.message:
            raise
        return missing


def _percentile(buckets: Sequence[tuple[bytes, bytes]]) -> float:
    """Return the time below which 99 % of the syncs of the log were. 0 if there were none.

    >>> _percentile([(b"0.001", b"90"), (b"0.002", b"99"), (b"+Inf", b"100")])
    0.002
    """
    counts = [(float(limit), float(count)) for limit, count in buckets]
    total = counts[-1][1] if counts else 0.0
    return next((limit for limit, count in counts if total and count >= 0.99 * total), 0.0)
