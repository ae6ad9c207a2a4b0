"""Translates times into revisions and back, using a member's samples or a backup's."""

from __future__ import annotations

import json
import time

from esker.backup.catalog import Catalog
from esker.backup.errors import UnknownTime
from esker.backup.moments import Moment, show_time
from esker.client import BlockingClient, Error, Unavailable, Unimplemented, rpcs
from esker.node.api.timeline import Sample, Timeline
from esker.objects.units import human_duration
from esker.snapshots.reporter import SILENT, Reporter

GAP_SECONDS_MIN = 15
GAP_SHARE_OF_AGE = 0.1
"""A time resolves to the last sample before it, if the gap is within either of these limits."""
SKEW_SECONDS = 1
"""How far this machine's clock may be ahead of the member's before "now" counts as the future."""


def revision_at(
    client: BlockingClient, moment: Moment, backup: str | None = None, reporter: Reporter = SILENT
) -> int:
    """Return the revision that was current at `moment`, never one that was written after it.

    For a time, the revision and its precision are also reported. Each endpoint is tried
    in turn, because members have different gaps. Raises BackupError and the client's errors.
    """
    if isinstance(moment, int):
        return moment
    seconds = moment.timestamp()
    failures: list[Exception] = []
    for source in [client] if backup else map(client.at, client.endpoints):
        try:
            known, revision = resolve(*_read(source, backup), seconds)
        except (UnknownTime, Unavailable) as error:
            failures.append(error)
            continue
        gap = seconds - known
        precision = f"as of {human_duration(max(gap, 0.1))} earlier" if gap else "exact"
        reporter.note(f"{show_time(seconds)} is revision {revision} ({precision})")
        return revision
    raise next((each for each in failures if isinstance(each, UnknownTime)), failures[0])


def read_timeline(client: BlockingClient | None, backup: str | None = None) -> Timeline:
    """Return the known times; `.written(revision)` looks one up. For etcd without a backup, the
    timeline is empty. `client` is None for a file. Raises as `revision_at` does.
    """
    if client is None:
        return _read_backup(None, backup) if backup else Timeline([])
    try:
        return _read(client, backup)[0]
    except UnknownTime:
        return Timeline([])


def describe_history(client: BlockingClient, oldest: int) -> str:
    """Say how far back a history that starts at revision `oldest` goes, in time too if the server
    can be asked.
    """
    if oldest <= 1:
        return "History goes back to the first revision."
    try:
        timeline, now = _read(client, None)
    except (UnknownTime, Error):
        timeline, now = Timeline([]), 0
    written = timeline.written(oldest)
    age = f", written {human_duration(max(1, now - written[1]))} ago" if written else ""
    return f"History goes back to revision {oldest}{age}."


def resolve(timeline: Timeline, now: float, seconds: float) -> Sample:
    """Like `Timeline.at`, but raise UnknownTime if there is no useful answer."""
    asked = show_time(seconds)
    if seconds > now + SKEW_SECONDS:
        raise UnknownTime(f"{asked} is in the future: it is now {show_time(now)}")
    if not timeline.samples:
        raise UnknownTime("no times have been recorded yet: give a revision instead")
    found = timeline.at(seconds)
    if found is None:
        first, revision = timeline.samples[0]
        raise UnknownTime(
            f"{asked} is before the first recorded time, {show_time(first)} (revision {revision}): "
            "give a later time or a revision"
        )
    known, revision = found
    if seconds - known > max(GAP_SECONDS_MIN, (now - seconds) * GAP_SHARE_OF_AGE):
        after = next((each for each in timeline.samples if each[0] > seconds), None)
        until = f" until {show_time(after[0])} (revision {after[1]})" if after else ""
        raise UnknownTime(
            f"no times were recorded from {show_time(known)} (revision {revision}){until}: "
            "give a revision, or a time outside that gap"
        )
    return found


def _read(client: BlockingClient, backup: str | None) -> tuple[Timeline, float]:
    """Return a timeline and the current time. Raises UnknownTime if the server keeps no times."""
    if backup:
        return _read_backup(client, backup), time.time()
    try:
        found = json.loads(client.call(rpcs.TIMES).times)
    except Unimplemented as error:
        raise UnknownTime(
            "this server does not record the times of revisions: "
            "give a revision, or take the times from a backup with --backup"
        ) from error
    return Timeline([(seconds, revision) for seconds, revision in found["samples"]]), found["now"]


def _read_backup(client: BlockingClient | None, backup: str) -> Timeline:
    cluster_id = client.call(rpcs.MEMBER_LIST).header.cluster_id if client else None
    return Timeline(Catalog.read(backup).times(cluster_id))
