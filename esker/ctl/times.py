"""Translates times into revisions and back, using a member's samples or a backup's."""

from __future__ import annotations

import time
from datetime import timedelta

import click

from esker.ctl.client import Client
from esker.ctl.errors import UNIMPLEMENTED, CallError, Unreachable
from esker.ctl.moments import Moment, show_time
from esker.node.api.timeline import Sample, Timeline

GAP_SECONDS_MIN = 15
GAP_SHARE_OF_AGE = 0.1
"""A time resolves to the last sample before it, if the gap is within either of these limits."""
SKEW_SECONDS = 1
"""How far this machine's clock may be ahead of the member's before "now" counts as the future."""


BACKUP = click.option(
    "--backup",
    metavar="DESTINATION",
    help="take revision times from this backup (for etcd)",
)


class UnknownTime(click.ClickException):
    """A time cannot be translated into a revision. The message says what to do instead."""


def revision_at(client: Client, moment: Moment, backup: str | None = None) -> int:
    """Return the revision that was current at `moment`, never one that was written after it.

    For a time, the revision and its precision are also reported on stderr. Each endpoint is tried
    in turn, because members have different gaps. Raises UnknownTime, BackupError or CallError.
    """
    if isinstance(moment, int):
        return moment
    seconds = moment.timestamp()
    failures: list[Exception] = []
    for endpoint in [None] if backup else client.settings.endpoints:
        try:
            known, revision = resolve(*_read(client, backup, endpoint), seconds)
        except (UnknownTime, Unreachable) as error:
            failures.append(error)
            continue
        gap = seconds - known
        precision = f"as of {_show_duration(gap)} earlier" if gap else "exact"
        click.echo(f"{show_time(seconds)} is revision {revision} ({precision})", err=True)
        return revision
    raise next((each for each in failures if isinstance(each, UnknownTime)), failures[0])


def read_timeline(client: Client | None, backup: str | None = None) -> Timeline:
    """Return the known times; `.written(revision)` looks one up. For etcd without a backup, the
    timeline is empty. `client` is None for a file. Raises BackupError or CallError.
    """
    if client is None:
        return _read_backup(None, backup) if backup else Timeline([])
    try:
        return _read(client, backup, None)[0]
    except UnknownTime:
        return Timeline([])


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


def _read(client: Client, backup: str | None, endpoint: str | None) -> tuple[Timeline, float]:
    """Return a timeline and the current time. Raises UnknownTime if the server keeps no times."""
    if backup:
        return _read_backup(client, backup), time.time()
    try:
        found = client.call("maintenance/times", {}, endpoint)["times"]
    except CallError as error:
        if error.code != UNIMPLEMENTED:
            raise
        raise UnknownTime(
            "this server does not record the times of revisions: "
            "give a revision, or take the times from a backup with --backup"
        ) from error
    return Timeline([(seconds, revision) for seconds, revision in found["samples"]]), found["now"]


def _read_backup(client: Client | None, backup: str) -> Timeline:
    from esker.ctl.backup.catalog import Catalog  # Imported lazily: `get` must start quickly.

    cluster_id = None
    if client is not None:
        cluster_id = int(client.call("cluster/member/list", {})["header"]["cluster_id"])
    return Timeline(Catalog.read(backup).times(cluster_id))


def _show_duration(seconds: float) -> str:
    return f"{max(seconds, 0.1):.1f} s" if seconds < 60 else str(timedelta(seconds=round(seconds)))
