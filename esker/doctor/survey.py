"""Collects the facts about a running cluster, and passes them to the checks.

Every member is sampled twice, a few seconds apart, to measure database growth. Only the API,
/metrics and TLS handshakes are used, so this also works against etcd.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from esker.client import (
    BlockingClient,
    Compacted,
    Error,
    LoginRequired,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
    Unreachable,
    UserNotFound,
    rpcs,
)
from esker.client.probes import certificate_expiry, read_page, reported_quota
from esker.doctor.checks import examine, headrooms
from esker.doctor.facts import NO_PORT, Headroom, MemberFacts, PrefixLimit
from esker.doctor.locate import MemberUnreachable, locate
from esker.doctor.peer_port import open_peer_ports
from esker.doctor.problems import Problem
from esker.doctor.waiting import explains_outage, read_health, with_waits
from esker.node.net.tls_expiry import read_expiry
from esker.protocol.messages import HashKVRequest, Member, MemberRequest

_ATTEMPTS = 3
_ESCAPE = re.compile(r'\\(["\\])')
_ALARM = re.compile(r"alarm:(\w+)")


class Diagnosis(NamedTuple):
    """`skipped` lists the checks that could not be made, each with its reason. `oldest` is the
    first revision that all members still have, or None if that is unknown.
    """

    members: int
    headrooms: list[Headroom]
    problems: list[Problem]
    skipped: list[str]
    oldest: int | None


def diagnose(client: BlockingClient, seconds: float) -> Diagnosis:
    """Sample the cluster twice, `seconds` apart, and examine it.

    Raises the client's errors if no member responds, or if access is denied.
    """
    for _ in range(_ATTEMPTS):
        try:
            members = _list_members(client)
            first, second = _sample_twice(client, members, seconds)
            if _list_members(client) == members:  # Otherwise a repair was just beginning or ending.
                break
        except (Unavailable, OutcomeUnknown):
            if diagnosis := _diagnose_without_list(client):
                return diagnosis
            raise
    clusters = _clusters(client, members, second)
    silent = [url for url in client.endpoints if not any(url in cluster for cluster in clusters)]
    absent = [
        url for m, each in zip(members, second, strict=True) if each.error for url in m.clientURLs
    ]
    second, unlisted = with_waits(members, second, read_health(client.settings, absent + silent))
    skipped, own = _skipped(second), {}
    if not any(member.error for member in second):
        skipped += [
            f"{each.endpoint}: no response, although all members respond. Is it yet to be added, or"
            " was it removed? If it has exited, the last line of its log says what to do"
            for each in unlisted
            if not each.wait
        ]
    try:
        own = _own_certificates(client)
    except OSError as error:
        skipped.append(f"eskerctl's certificates ({error})")
    compacted = (max(1, m.compact_revision) for m in second if m.compact_revision is not None)
    oldest = max(compacted, default=None)
    problems = examine(
        first,
        second,
        own_certificates=own,
        unix_time=time.time(),
        clusters=clusters,
        unlisted=unlisted,
    )
    problems += open_peer_ports(client, members)
    problems.sort(key=lambda problem: problem.severity.value)
    return Diagnosis(len(members), headrooms(first, second), problems, skipped, oldest)


def _diagnose_without_list(client: BlockingClient) -> Diagnosis | None:
    """Return None unless an endpoint says why it cannot list the members."""
    pages = read_health(client.settings, client.endpoints)
    if not explains_outage(pages):
        return None
    _, endpoints = with_waits([], [], pages)
    problems = examine([], [], own_certificates={}, unix_time=time.time(), unlisted=endpoints)
    skipped = ["all other checks, because no endpoint sends the member list"]
    return Diagnosis(len(endpoints), [], problems, skipped, None)


def _list_members(client: BlockingClient) -> list[Member]:
    return sorted(client.call(rpcs.MEMBER_LIST).members, key=_endpoint)


def _sample_twice(
    client: BlockingClient, members: Sequence[Member], seconds: float
) -> tuple[list[MemberFacts], list[MemberFacts]]:
    with ThreadPoolExecutor(max_workers=max(1, len(members))) as pool:
        first = list(pool.map(partial(_sample, client), members))
        time.sleep(seconds)
        second = list(pool.map(partial(_sample, client), members))
        # Under write load the members are at different revisions. Compare hashes at one that
        # all of them have.
        revision = min((member.revision for member in second if not member.error), default=0)
        second = list(pool.map(partial(_with_details, client, revision), members, second))
    return first, _with_repairs(client, members, second)


def _skipped(members: Sequence[MemberFacts]) -> list[str]:
    """List each skipped check once, after the members that it was skipped for."""
    return [
        f"{', '.join(each.endpoint for each in members if what in each.skipped)}: {what}"
        for what in dict.fromkeys(what for member in members for what in member.skipped)
    ]


def _endpoint(member: Member) -> str:
    return (member.clientURLs or member.peerURLs)[0]


def _own_certificates(client: BlockingClient) -> dict[str, float]:
    cert, cacert = read_expiry(client.settings.cert, client.settings.cacert)
    return {flag: end for flag, end in (("cert", cert), ("cacert", cacert)) if end is not None}


def _without_port(client: BlockingClient, member: Member, facts: MemberFacts) -> MemberFacts:
    """An embedded replica needs no client port. Another member can still tell whether it is up."""
    try:
        client.with_options(retry_timeout=0).call(rpcs.MEMBER_STATUS, MemberRequest(member.ID))
    except Error:
        return facts._replace(error="its peer cannot reach it")
    skipped = f"all but whether it is up, because {NO_PORT}. Run this on its machine too"
    return facts._replace(error=NO_PORT, skipped=(skipped,))


def _sample(client: BlockingClient, member: Member) -> MemberFacts:
    """Read a member's status and metrics. Neither needs a leader."""
    facts = MemberFacts(_endpoint(member), is_learner=member.isLearner)
    if not (member.name or member.clientURLs):
        return facts._replace(error="never started", started=False)
    try:
        url, status = locate(client, member)
    except MemberUnreachable as error:
        if not member.clientURLs:
            return _without_port(client, member, facts)
        return facts._replace(error=error.reason)
    facts = facts._replace(
        endpoint=url,
        sampled=time.monotonic(),
        version=status.version,
        leader=status.leader,
        applied=status.raftAppliedIndex,
        revision=status.revision,
        size=status.dbSize,
        in_use=status.dbSizeInUse or status.dbSize,
        quota=status.dbSizeQuota,
        alarms=tuple(_ALARM.findall(" ".join(status.errors))),
    )
    unknown = "fsync latency" if facts.quota else "the quota and fsync latency"
    facts = _optional(
        f"{unknown}, because /metrics is not available on this port",
        lambda facts: _with_metrics(facts, read_page(client.settings, url, "/metrics")),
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
    except (PermissionDenied, LoginRequired, UserNotFound):
        raise  # This says nothing about the member, and the report would be misleadingly short.
    except Error as error:
        reason = "no response" if isinstance(error, Unreachable) else error
        return facts._replace(skipped=(*facts.skipped, f"{what} ({reason})"))


def _series(page: bytes, name: str) -> dict[str, float]:
    """Return a metric's values by the value of its only label, or under "" without one."""
    text = page.decode(errors="replace")
    found = re.findall(rf'^{name}(?:{{\w+="(.*)"}})? (\S+)', text, re.MULTILINE)
    return {_ESCAPE.sub(r"\1", label): float(value) for label, value in found}


def _metrics(client: BlockingClient, url: str) -> bytes:
    """Return /metrics, or nothing if that fails. `_sample` reports such a failure."""
    try:
        return read_page(client.settings, url, "/metrics")
    except Error:
        return b""


def _with_repairs(
    client: BlockingClient, members: Sequence[Member], facts: Sequence[MemberFacts]
) -> list[MemberFacts]:
    """Add each member's repairs. One that is being repaired cannot report them itself."""
    newest = max(facts, key=lambda each: each.applied, default=None)
    page = _metrics(client, newest.endpoint) if newest and newest.is_esker else b""
    counts = _series(page, "esker_member_repairs_total")
    active = _series(page, "esker_member_repairing")
    peers = [next(iter(member.peerURLs), "") for member in members]
    return [
        each._replace(repairs=int(counts.get(peer, 0)), is_repairing=bool(active.get(peer)))
        for peer, each in zip(peers, facts, strict=True)
    ]


def _clusters(
    client: BlockingClient, members: Sequence[Member], facts: Sequence[MemberFacts]
) -> list[list[str]]:
    """Group the endpoints and the members' URLs by the cluster that responds there.

    Clusters that were started with the same flags have the same ID. esker tells them apart by
    their origin. With etcd, it shows only if a member is missing from the list.
    """
    listed, found = {member.ID for member in members}, {}
    reached = [each.endpoint for each in facts if not each.error]
    for url in dict.fromkeys([*client.endpoints, *reached]):
        with suppress(Error):  # Other checks report a member that is down.
            header = client.at(url).call(rpcs.STATUS).header
            origin = tuple(_series(_metrics(client, url), "esker_cluster_origin"))
            found[url] = header.cluster_id, origin, header.member_id in listed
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
        last_compaction=int(series("etcd_debugging_mvcc_compact_revision").get("", 0)),
        cpu_seconds=series("process_cpu_seconds_total").get("", 0.0),
        is_interpreted="interpreted" in series("esker_build"),
        fsyncs={float(bound): count for bound, count in fsyncs.items()},
        prefix_limits=tuple(
            PrefixLimit(prefix, unit, int(usage[prefix]), int(limit))
            for unit, usage in used.items()
            for prefix, limit in series(f"esker_prefix_quota_max_{unit}").items()
        ),
        auto_compaction=bool(compacts[""]) if compacts else None,
        compacts_by_space=bool(series("esker_auto_compaction_by_space").get("")),
        reclaimable=min(facts.in_use, int(series("esker_reclaimable_history_bytes").get("", 0))),
        certificates=series("esker_certificate_expiry_timestamp_seconds"),
    )


def _with_details(
    client: BlockingClient, revision: int, member: Member, facts: MemberFacts
) -> MemberFacts:
    """Add the facts that are needed only once."""
    if not facts.error:
        add_hash = partial(_with_hash, client, revision=revision)
        facts = _optional("the comparison of its data", add_hash, facts)
    if facts.certificates or not facts.started or facts.error == NO_PORT:
        return facts
    # etcd has no such metric, and a member may be unreachable because its certificate has expired.
    urls = {"cert-file": facts.endpoint}
    if peer_urls := [url for url in member.peerURLs if url.startswith("https:")]:
        urls["peer-cert-file"] = peer_urls[0]
    for flag, url in urls.items():
        add = partial(_with_certificate, client, flag, url)
        facts = _optional(f"the expiry of --{flag}", add, facts)
    return facts._replace(skipped=()) if facts.error else facts


def _with_certificate(
    client: BlockingClient, flag: str, url: str, facts: MemberFacts
) -> MemberFacts:
    end = certificate_expiry(client.settings, url)
    return facts if end is None else facts._replace(certificates={**facts.certificates, flag: end})


def _with_hash(client: BlockingClient, member: MemberFacts, revision: int) -> MemberFacts:
    """Add the history hash at `revision`, or at the current revision if that was compacted."""
    at_member = client.at(member.endpoint)
    response = None
    # At the revision of a compaction, a member returns the hash that it took before compacting.
    if revision > member.last_compaction:
        with suppress(Compacted):
            response = at_member.call(rpcs.HASH_KV, HashKVRequest(revision))
    if response is None:
        response = at_member.call(rpcs.HASH_KV)
        # Before 3.6, etcd reports the hashed revision only in the header.
        revision = response.hash_revision or response.revision
    return member._replace(
        compact_revision=max(0, response.compact_revision),
        hash=response.hash,
        hash_revision=revision,
    )
