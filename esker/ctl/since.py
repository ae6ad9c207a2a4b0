"""Finds the earlier state that `space --since` compares with: in a file, in a backup, or in the
database's own history. All functions raise ToolError and the client's errors.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple

from msgspec.structs import replace

from esker.analyzer.analysis import count_keys, read_database
from esker.analyzer.database import Database
from esker.analyzer.findings import Settings
from esker.analyzer.growth import Earlier, comparable
from esker.analyzer.prefixes import Keys
from esker.analyzer.report import make_report
from esker.backup.catalog import Catalog
from esker.backup.moments import Moment
from esker.backup.rebuild import write_snapshot
from esker.backup.times import revision_at
from esker.client import BlockingClient, Unimplemented, rpcs
from esker.ctl.progress import TERMINAL
from esker.doctor.space_report import etcd_settings, member_report
from esker.encryption import Keys as BackupKeys
from esker.node.api.timeline import Timeline
from esker.protocol.messages import RangeRequest
from esker.scratch import scratch_directory
from esker.tool_error import ToolError

FILE_SECONDS_MIN = 3000
"""Files whose modification times are closer than this were probably just copied."""


class Present(NamedTuple):
    """The state that is reported on. `client` is None if `path` is not a fresh snapshot."""

    path: str
    client: BlockingClient | None
    keys: Keys
    report: Mapping[str, Any]
    timeline: Timeline

    def age_of(self, unix_time: float | None) -> float | None:
        """Return how long before this state something happened, if that is known."""
        if self.client:
            now: float | None = time.time()
        else:
            now = _time_of(self.report["last_revision"], self.timeline)
            now = now or os.path.getmtime(self.path)
        return now - unix_time if now and unix_time and now > unix_time else None


def read_present(
    path: str, client: BlockingClient | None, prefix: bytes, settings: Settings
) -> tuple[dict[str, Any], Keys]:
    """Return the JSON report and the keys of a file, which is a snapshot of `client` if given."""
    if client:
        with suppress(Unimplemented):
            return member_report(client, prefix, TERMINAL), _read_keys(path)
        settings = etcd_settings(client)
    database = _read_database(path, prefix, settings)
    return make_report(database, prefix), comparable(database.keys, database.file)


def _read_database(path: str, prefix: bytes, settings: Settings) -> Database:
    with TERMINAL.counting("analyzing", in_bytes=True) as progress:
        return read_database(path, prefix, progress.reach, settings)


def _read_keys(path: str, revision: int = 0) -> Keys:
    with TERMINAL.counting("comparing", in_bytes=True) as progress:
        return comparable(*count_keys(path, progress.reach, revision))


def from_file(path: str, present: Present) -> Earlier:
    old = _read_database(path, b"", Settings())
    keys, facts = comparable(old.keys, old.file), old.file
    if facts.last_revision > present.report["last_revision"]:
        raise ToolError(
            f"{path} is at revision {facts.last_revision}, after revision"
            f" {present.report['last_revision']}: --since needs an older state of the same cluster"
        )
    earlier = Earlier(keys, facts.last_revision, None)
    if written := _time_of(facts.last_revision, present.timeline):
        return earlier._replace(seconds=present.age_of(written))
    if seconds := _seconds_between(old.written, present.report["written"]):
        return earlier._replace(seconds=seconds, basis="The times are those in the objects.")
    seconds = present.age_of(os.path.getmtime(path))
    if not seconds or seconds < FILE_SECONDS_MIN:
        return earlier
    basis = "The time is that of the file's last change; if it was copied since, pass --elapsed."
    return earlier._replace(seconds=seconds, basis=basis)


def from_backup(url: str, backup_keys: BackupKeys, moment: Moment, present: Present) -> Earlier:
    client, catalog = present.client, Catalog.read(url, keys=backup_keys)
    cluster_id = client.call(rpcs.MEMBER_LIST).header.cluster_id if client else None
    point = catalog.locate(moment, cluster_id)
    with scratch_directory() as directory:
        path = os.path.join(directory, "snapshot")
        write_snapshot(catalog, point, path, bump=0, old_auth=True, reporter=TERMINAL)
        keys = _read_keys(path)
    then = point.generation.time_of(moment) if isinstance(moment, int) else moment.timestamp()
    return Earlier(keys, point.revision, present.age_of(then))


def from_history(moment: Moment, present: Present) -> Earlier:
    client, report = present.client, present.report
    if isinstance(moment, int):
        revision, then = moment, _time_of(moment, present.timeline)
    elif client:
        revision, then = revision_at(client, moment, None, TERMINAL), moment.timestamp()
    else:
        raise ToolError("a file has no times: pass an older snapshot to --since, or add --backup")
    if revision > max(1, report["last_revision"]):
        raise ToolError(f"revision {revision} is after the last one, {report['last_revision']}")
    compacted, age = report["compact_revision"], present.age_of(then)
    if revision >= compacted:
        return Earlier(_read_keys(present.path, revision), revision, age)
    if client is None:
        raise ToolError(f"revision {revision} has been compacted: pass an older snapshot")
    request = RangeRequest(b"\0", b"\0", keys_only=True, min_create_revision=revision + 1)
    created = {kv.key for kv in client.scan(request)}
    keys = [
        (key, replace(history, size=history.live_size))
        for key, history in present.keys
        if (history.example or key) not in created
    ]
    return Earlier(keys, revision, age, is_partial=True)


def _time_of(revision: int, timeline: Timeline) -> float | None:
    written = timeline.written(revision)
    return written[1] if written else None


def _seconds_between(old: str, new: str) -> float | None:
    try:
        seconds = (datetime.fromisoformat(new) - datetime.fromisoformat(old)).total_seconds()
    except (ValueError, TypeError):
        return None
    return seconds if seconds > 0 else None
