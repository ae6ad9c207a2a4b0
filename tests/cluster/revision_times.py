"""Waits until a member or a backup has recorded the time of a revision."""

from __future__ import annotations

from contextlib import suppress

from esker.backup.catalog import Catalog
from esker.backup.errors import BackupError
from esker.node.api.timeline import Timeline
from tests.cluster.harness import Member
from tests.waiting import wait_until


def sampled(member: Member, revision: int) -> Timeline:
    """Wait until the member has recorded `revision`."""

    def samples() -> list[tuple[float, int]]:
        return list(member.client.call("maintenance/times", {})["times"]["samples"])

    wait_until("a sample", lambda: any(each[1] >= revision for each in samples()))
    return Timeline(samples())


def wait_backed_up(backup: str, revision: int) -> None:
    def has_time() -> bool:
        with suppress(BackupError):
            return any(each[1] >= revision for each in Catalog.read(backup).times())
        return False

    wait_until(f"revision {revision} is backed up", has_time)
