"""Gets a space report on a running cluster.

An esker member builds the report itself. For etcd, it is built here from a downloaded snapshot.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from esker.analyzer.analysis import analyze
from esker.analyzer.findings import Settings
from esker.client import BlockingClient, Error, Unimplemented, rpcs
from esker.client.probes import read_page, reported_quota
from esker.node.api.timeline import Timeline
from esker.protocol.messages import SpaceRequest
from esker.scratch import scratch_file
from esker.snapshots.download import download
from esker.snapshots.reporter import Reporter

PROGRESS_SECONDS = 0.5


def cluster_report(client: BlockingClient, prefix: bytes, reporter: Reporter) -> dict[str, Any]:
    """Return a fresh report as JSON. Raises ToolError and the client's errors."""
    with suppress(Unimplemented):
        return member_report(client, prefix, reporter)
    settings = etcd_settings(client)
    with temporary_snapshot(client, reporter) as path:
        return file_report(path, prefix, reporter, settings)


def file_report(path: str, prefix: bytes, reporter: Reporter, settings: Settings) -> dict[str, Any]:
    """Return the report on a file or a data directory. Raises ToolError."""
    with reporter.counting("analyzing", in_bytes=True) as progress:
        return analyze(path, prefix, progress.reach, settings)


def add_times(report: dict[str, Any], timeline: Timeline) -> None:
    """Add `since` and `until` to the report and to each finding, where they are known: the Unix
    times between which all its revisions were written.
    """
    for part in (report, *report["findings"]):
        first = timeline.written(part["first_revision"])
        last = timeline.written(part["last_revision"])
        if first and last:
            part.update(since=first[0], until=last[1])


def etcd_settings(client: BlockingClient) -> Settings:
    """Ask etcd for its quota. Before 3.6 only /metrics has it, which may be on another port."""
    client = client.with_options(timeout=client.settings.timeout or 5.0)
    for endpoint in client.endpoints:
        with suppress(Error):  # The report is useful without the quota.
            quota = client.at(endpoint).call(rpcs.STATUS).dbSizeQuota
            metrics = b"" if quota else read_page(client.settings, endpoint, "/metrics")
            return Settings(reported_quota(quota, metrics) or None)
    return Settings()


@contextmanager
def temporary_snapshot(client: BlockingClient, reporter: Reporter) -> Iterator[str]:
    with scratch_file("snapshot") as path:
        download(client, path, reporter)
        yield path


def member_report(client: BlockingClient, prefix: bytes, reporter: Reporter) -> dict[str, Any]:
    """Ask a member for its report. etcd raises Unimplemented."""
    done = threading.Event()

    def poll_progress() -> None:
        # Use these responses only for the progress bar: a report in them may be stale.
        with suppress(Error):
            while not done.wait(PROGRESS_SECONDS):
                response = client.call(rpcs.SPACE, SpaceRequest(prefix, progress=True))
                progress.reach(response.percent, 100)

    with reporter.counting("analyzing") as progress:
        if reporter.shows_progress:
            threading.Thread(target=poll_progress, daemon=True).start()
        try:
            response = client.call(rpcs.SPACE, SpaceRequest(prefix, fresh=True))
        finally:
            done.set()
    return dict(json.loads(response.report))
