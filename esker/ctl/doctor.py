"""`doctor`: check a running cluster and suggest a fix for each problem.

Every member is sampled twice, a few seconds apart, to measure database growth. Only the API,
/metrics and TLS handshakes are used, so the command also works against etcd.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import click

from esker.ctl.client import CallError, Client, Unreachable
from esker.ctl.errors import WAITING
from esker.ctl.facts import Headroom, MemberFacts, PrefixLimit
from esker.ctl.findings import Problem, examine, headrooms
from esker.ctl.locate import MemberNotFound, locate
from esker.ctl.options import ERROR, Command, new_client
from esker.ctl.output import emit
from esker.ctl.progress import waiting
from esker.ctl.quota import reported_quota
from esker.node.net.tls_expiry import read_expiry
from esker.node.runtime.sizes import human_bytes

Member = Mapping[str, Any]
"""An entry of the member list."""

_DENIED = ("permission denied", "user name is empty", "user name not found", "user not found")
_ATTEMPTS = 3
_ESCAPE = re.compile(r'\\(["\\])')
_ALARM = re.compile(r"alarm:(\w+)")


@click.command("doctor", cls=Command)
@click.option(
    "--seconds", default=3.0, type=click.FloatRange(0.1, 600), help="time between the two samples"
)
def doctor(seconds: float) -> None:
    """Check a running cluster and suggest a fix for each problem.

    Exits with 1 if a problem needs an operator's attention.
    """
    client = new_client()
    for _ in range(_ATTEMPTS):
        members = _list_members(client)
        first, second = _sample_twice(client, members, seconds)
        if _list_members(client) == members:  # Otherwise a repair was just beginning or ending.
            break
    clusters = _clusters(client, members, second)
    skipped, own = _skipped(second), {}
    try:
        own = _own_certificates(client)
    except OSError as error:
        skipped.append(f"eskerctl's certificates ({error})")
    member_headrooms = headrooms(first, second)
    problems = examine(
        first, second, own_certificates=own, unix_time=time.time(), clusters=clusters
    )
    emit(
        simple=_lines(member_headrooms, problems, skipped, len(members)),
        json=lambda: {
            "healthy": not problems,
            "headroom": [headroom._asdict() for headroom in member_headrooms],
            "problems": [
                {
                    "check": each.check.value,
                    "severity": each.severity.name.lower(),
                    "what": each.what,
                    "solution": each.solution,
                    "members": each.members,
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


def _list_members(client: Client) -> list[Member]:
    return sorted(client.call("cluster/member/list", {}).get("members", []), key=_endpoint)


def _sample_twice(
    client: Client, members: Sequence[Member], seconds: float
) -> tuple[list[MemberFacts], list[MemberFacts]]:
    with (
        waiting(f"checking {len(members)} members"),
        ThreadPoolExecutor(max_workers=max(1, len(members))) as pool,
    ):
        first = list(pool.map(partial(_sample, client), members))
        time.sleep(seconds)
        second = list(pool.map(partial(_sample, client), members))
        # Under write load the members are at different revisions. Compare hashes at one that
        # all of them have.
        revision = min((member.revision for member in second if not member.error), default=0)
        second = list(pool.map(partial(_with_details, client, revision), members, second))
    return first, _with_repairs(client, members, second)


def _lines(
    member_headrooms: Sequence[Headroom],
    problems: Sequence[Problem],
    skipped: Sequence[str],
    members: int,
) -> Iterator[str]:
    yield from map(_headroom_line, member_headrooms)
    yield from (f"skipped  {what}" for what in skipped)
    if not problems:
        yield f"Checked {members} member{'s' * (members != 1)}: no problems found."
    for each in problems:
        yield f"{each.severity.name.lower():<8} {each.what} [{each.check.value}]"
        if each.members:
            yield f"         Members: {', '.join(each.members)}"
        yield f"         {each.solution}"


def _headroom_line(headroom: Headroom) -> str:
    if headroom.left is None:
        return f"{headroom.endpoint}: no known quota."
    left = f"{human_bytes(headroom.left)} left of the {human_bytes(headroom.quota)} quota"
    return f"{headroom.endpoint}: {left}. The database {headroom.forecast}."


def _skipped(members: Sequence[MemberFacts]) -> list[str]:
    """List each skipped check once, after the members that it was skipped for."""
    return [
        f"{', '.join(each.endpoint for each in members if what in each.skipped)}: {what}"
        for what in dict.fromkeys(what for member in members for what in member.skipped)
    ]


def _endpoint(member: Member) -> str:
    return str((member.get("clientURLs") or member["peerURLs"])[0])


def _own_certificates(client: Client) -> dict[str, float]:
    files = client.settings.files
    ends = zip(("cert", "cacert"), read_expiry(files.cert, files.ca), strict=True)
    return {flag: end for flag, end in ends if end is not None}


def _sample(client: Client, member: Member) -> MemberFacts:
    """Read a member's status and metrics. Neither needs a leader."""
    facts = MemberFacts(_endpoint(member), is_learner=member.get("isLearner", False))
    if not member.get("clientURLs"):
        return facts._replace(error="never started", started=False)
    try:
        url, status = locate(client, member)
    except MemberNotFound as error:
        return facts._replace(error=error.reason, is_waiting=WAITING in error.reason)
    size = int(status.get("dbSize", 0))
    facts = facts._replace(
        endpoint=url,
        sampled=time.monotonic(),
        version=status.get("version", ""),
        leader=int(status.get("leader", 0)),
        applied=int(status.get("raftAppliedIndex", 0)),
        revision=int(status["header"].get("revision", 0)),
        size=size,
        in_use=int(status.get("dbSizeInUse", size)),
        quota=int(status.get("dbSizeQuota", 0)),
        alarms=tuple(_ALARM.findall(" ".join(status.get("errors", [])))),
    )
    unknown = "fsync latency" if facts.quota else "the quota and fsync latency"
    facts = _optional(
        f"{unknown}, because /metrics is not available on this port",
        lambda facts: _with_metrics(facts, client.get_page("/metrics", url)),
        facts,
    )
    return facts._replace(quota=reported_quota(facts.quota, b""))


def _optional(
    what: str, add: Callable[[MemberFacts], MemberFacts], facts: MemberFacts
) -> MemberFacts:
    """Return `add(facts)`, or note that `what` was skipped.

    An etcd learner serves only its status, hashing a large history can time out, and etcd may serve
    its pages on another port.
    """
    try:
        return add(facts)
    except CallError as error:
        _raise_if_denied(error)
        reason = "no response" if isinstance(error, Unreachable) else error
        return facts._replace(skipped=(*facts.skipped, f"{what} ({reason})"))


def _series(page: bytes, name: str) -> dict[str, float]:
    """Return a metric's values by the value of its only label, or under "" without one."""
    text = page.decode(errors="replace")
    found = re.findall(rf'^{name}(?:{{\w+="(.*)"}})? (\S+)', text, re.MULTILINE)
    return {_ESCAPE.sub(r"\1", label): float(value) for label, value in found}


def _metrics(client: Client, url: str) -> bytes:
    """Return /metrics, or nothing if that fails. `_sample` reports such a failure."""
    try:
        return client.get_page("/metrics", url)
    except CallError:
        return b""


def _with_repairs(
    client: Client, members: Sequence[Member], facts: Sequence[MemberFacts]
) -> list[MemberFacts]:
    """Add each member's repairs. One that is being repaired cannot report them itself."""
    newest = max(facts, key=lambda each: each.applied, default=None)
    page = _metrics(client, newest.endpoint) if newest and newest.is_esker else b""
    counts = _series(page, "esker_member_repairs_total")
    active = _series(page, "esker_member_repairing")
    peers = [member.get("peerURLs", [""])[0] for member in members]
    return [
        each._replace(repairs=int(counts.get(peer, 0)), is_repairing=bool(active.get(peer)))
        for peer, each in zip(peers, facts, strict=True)
    ]


def _clusters(
    client: Client, members: Sequence[Member], facts: Sequence[MemberFacts]
) -> list[list[str]]:
    """Group the endpoints and the members' URLs by the cluster that responds there.

    Clusters that were started with the same flags have the same ID. esker tells them apart by
    their origin. With etcd, it shows only if a member is missing from the list.
    """
    listed, found = {member.get("ID") for member in members}, {}
    reached = [each.endpoint for each in facts if not each.error]
    for url in dict.fromkeys([*client.settings.endpoints, *reached]):
        with suppress(CallError):  # Other checks report a member that is down.
            header = client.call("maintenance/status", {}, url)["header"]
            origin = tuple(_series(_metrics(client, url), "esker_cluster_origin"))
            found[url] = header.get("cluster_id"), origin, header.get("member_id") in listed
    has_origins = all(origin for _, origin, _ in found.values())
    clusters = defaultdict(list)
    for url, (cluster_id, origin, is_listed) in found.items():
        clusters[cluster_id, origin if has_origins else is_listed].append(url)
    return list(clusters.values())


def _with_metrics(facts: MemberFacts, page: bytes) -> MemberFacts:
    series = partial(_series, page)
    compacts = series("esker_auto_compaction_enabled")
    fsyncs = series("etcd_disk_wal_fsync_duration_seconds_bucket")
    used = {unit: series(f"esker_prefix_quota_used_{unit}") for unit in ("bytes", "keys")}
    return facts._replace(
        is_esker=bool(compacts),
        quota=reported_quota(facts.quota, page),
        keys=int(series("etcd_debugging_mvcc_keys_total").get("", 0)),
        puts=int(series("etcd_mvcc_put_total").get("", 0)),
        fsyncs={float(bound): count for bound, count in fsyncs.items()},
        prefix_limits=tuple(
            PrefixLimit(prefix, unit, int(usage[prefix]), int(limit))
            for unit, usage in used.items()
            for prefix, limit in series(f"esker_prefix_quota_max_{unit}").items()
        ),
        auto_compaction=bool(compacts[""]) if compacts else None,
        compacts_by_space=bool(series("esker_auto_compaction_by_space").get("")),
        certificates=series("esker_certificate_expiry_timestamp_seconds"),
    )


def _with_details(client: Client, revision: int, member: Member, facts: MemberFacts) -> MemberFacts:
    """Add the facts that are needed only once."""
    if not facts.error:
        add_hash = partial(_with_hash, client, revision=revision)
        facts = _optional("the comparison of its data", add_hash, facts)
    if facts.certificates or not facts.started:
        return facts
    # etcd has no such metric, and a member may be unreachable because its certificate has expired.
    urls = {"cert-file": facts.endpoint}
    if peer_urls := [url for url in member.get("peerURLs", []) if url.startswith("https:")]:
        urls["peer-cert-file"] = peer_urls[0]
    for flag, url in urls.items():
        add = partial(_with_certificate, client, flag, url)
        facts = _optional(f"the expiry of --{flag}", add, facts)
    return facts._replace(skipped=()) if facts.error else facts


def _with_certificate(client: Client, flag: str, url: str, facts: MemberFacts) -> MemberFacts:
    end = client.certificate_expiry(url)
    return facts if end is None else facts._replace(certificates={**facts.certificates, flag: end})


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
