"""Gets a space report from a file, a member's data directory or the first reachable endpoint.

An esker member builds the report itself. For etcd, it is built here from a downloaded snapshot.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from esker.analyzer.analysis import analyze
from esker.analyzer.findings import Settings
from esker.analyzer.report_json import json_of
from esker.analyzer.source import SourceError
from esker.ctl.client import CallError, Client, b64
from esker.ctl.errors import UNIMPLEMENTED
from esker.ctl.options import fail, new_client, write_format
from esker.ctl.progress import counting, show_progress
from esker.ctl.quota import reported_quota
from esker.ctl.snapshot import download
from esker.node.api.timeline import Timeline

PROGRESS_SECONDS = 0.5


def space_report(path: str = "", prefix: bytes = b"") -> dict[str, Any]:
    """Return the report as JSON: on the file at `path` or, if that is empty, on the cluster."""
    if not path and (report := _report_from_member(prefix)):
        return report
    settings = Settings() if path else etcd_settings(new_client())
    with database_file(path) as file, counting("analyzing", in_bytes=True) as progress:
        return json_of(analyze(file, prefix, progress.reach, settings))


def add_times(report: dict[str, Any], timeline: Timeline) -> None:
    """Add `since` and `until` to the report and to each finding, where they are known: the Unix
    times between which all its revisions were written.
    """
    for part in (report, *report["findings"]):
        first = timeline.written(part["first_revision"])
        last = timeline.written(part["last_revision"])
        if first and last:
            part.update(since=first[0], until=last[1])


def etcd_settings(client: Client) -> Settings:
    """Ask etcd for its quota. Before 3.6 only /metrics has it, which may be on another port."""
    for endpoint in client.settings.endpoints:
        with suppress(CallError):  # The report is useful without the quota.
            status = int(client.call("maintenance/status", {}, endpoint).get("dbSizeQuota", 0))
            metrics = b"" if status else client.get_page("/metrics", endpoint)
            return Settings(reported_quota(status, metrics) or None)
    return Settings()


def _report_from_member(prefix: bytes) -> dict[str, Any] | None:
    """Ask a member for a fresh report. Return None for etcd, which lacks this RPC."""
    client, body = new_client(no_deadline=True, table=False), {"prefix": b64(prefix)}
    done = threading.Event()

    def poll_progress() -> None:
        # Use these responses only for the progress bar: a report in them may be stale.
        with suppress(CallError):
            while not done.wait(PROGRESS_SECONDS):
                response = client.call("maintenance/space", {**body, "progress": True})
                progress.reach(int(response.get("percent", 0)), 100)

    with counting("analyzing") as progress:
        if show_progress():
            threading.Thread(target=poll_progress, daemon=True).start()
        try:
            return dict(client.call("maintenance/space", {**body, "fresh": True})["report"])
        except CallError as error:
            if error.code != UNIMPLEMENTED:
                raise
            return None
        finally:
            done.set()


@contextmanager
def database_file(path: str) -> Iterator[str]:
    """Yield `path` or, if it is empty, the path of a freshly downloaded snapshot.

    A SourceError inside the block fails the command.
    """
    write_format()  # Reject an invalid format before the slow part.
    try:
        if path:
            yield path
            return
        client = new_client(no_deadline=True)
        with tempfile.TemporaryDirectory(prefix="eskerctl-") as directory:
            file = os.path.join(directory, "snapshot")
            download(client, None, file)
            yield file
    except SourceError as error:
        fail(str(error))
