"""Takes the periodic snapshots, and deletes the files that have expired.

What is due follows from the destination's listing, so neither a restart nor a second process causes
extra snapshots, and a deleted snapshot is replaced.
"""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NoReturn

from esker.backup.destination import Destination
from esker.backup.errors import BackupError
from esker.backup.files import (
    CHANGES,
    SNAPSHOTS,
    File,
    list_files,
    list_generations,
    store_snapshot,
)
from esker.backup.rebuild import snapshot_revisions
from esker.backup.status import Source, Status
from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes
from esker.client import BlockingClient, Error
from esker.snapshots.download import download_to
from esker.snapshots.errors import SnapshotError

log = logging.getLogger(__name__)

CHECK_SECONDS = 60.0
POLL_SECONDS = 0.1
ABANDONED_SECONDS = 6 * 3600
"""An upload that is still unfinished after this long belongs to a process that was killed."""


class Keeper:
    """Runs in its own thread, so that changes are shipped during a snapshot."""

    def __init__(
        self,
        client: BlockingClient,
        destination: Destination,
        status: Status,
        *,
        interval: float,
        retention: float,
    ) -> None:
        self._client, self._destination, self._status = client, destination, status
        self._interval, self._retention = interval, retention

    def run(self) -> NoReturn:
        checked, next_check, backoff = "", 0.0, 1.0
        while True:
            time.sleep(POLL_SECONDS)
            source = self._status.source
            if source is None or (source.generation == checked and time.monotonic() < next_check):
                continue
            checked = source.generation
            try:
                wait, backoff = self._snapshot_if_due(source), 1.0
                self._status.recovered("snapshot")
            except (Error, BackupError, SnapshotError, DamagedFile, OSError) as error:
                self._status.failed("snapshot", str(error))
                # Each attempt makes a member copy its database.
                wait, backoff = backoff, min(2 * backoff, 5 * CHECK_SECONDS)
            next_check = time.monotonic() + wait

    def _snapshot_if_due(self, source: Source) -> float:
        """Return the seconds until the next check."""
        snapshots = list_files(self._destination, source.generation, SNAPSHOTS)
        # A snapshot from the future, after a change of the clock, must not postpone the next one.
        past = (file for file in snapshots if file.time <= time.time())
        newest = self._status.snapshot = max(past, default=None)
        if newest and (age := time.time() - newest.time) < self._interval:
            return min(self._interval - age, CHECK_SECONDS)
        try:
            # Delete first, in case the destination is full.
            delete_expired(self._destination, time.time() - self._retention)
            self._status.recovered("retention")
        except BackupError as error:
            self._status.failed("retention", str(error))
        self._status.snapshot = self._take_snapshot(source)
        log.info("saved %s", self._status.snapshot.name)
        return min(self._interval, CHECK_SECONDS)

    def _take_snapshot(self, source: Source) -> File:
        with tempfile.TemporaryFile() as file:
            now = time.time()
            download_to(self._client.at(source.endpoint), file)
            # If the watch has outlived the download, the cluster was not restored in between.
            rounds, deadline = self._status.rounds, time.monotonic() + CHECK_SECONDS
            while self._status.rounds == rounds and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
            if self._status.rounds == rounds or self._status.source is not source:
                raise BackupError(f"the watch on {source.endpoint} was interrupted meanwhile")
            _, revision = snapshot_revisions(BboltFile(FileBytes(file)))
            return store_snapshot(self._destination, source.generation, file, revision, now)


def delete_expired(destination: Destination, cutoff: float) -> None:
    """Delete the files that no restore to a time after `cutoff` (Unix seconds) needs.

    Only a snapshot from before the cutoff makes files expire. A backup that restarts after a long
    outage therefore keeps its old generation for a whole retention period.
    """
    snapshots = {
        name: list(list_files(destination, name, SNAPSHOTS))
        for name in list_generations(destination)
    }
    bases = {
        name: max(old)
        for name, files in snapshots.items()
        if (old := [file for file in files if file.time <= cutoff])
    }
    horizon = max((base.time for base in bases.values()), default=0.0)
    for name, files in snapshots.items():
        times = (file.time for file in list_files(destination, name, CHANGES))
        if all(file.time < horizon for file in files) and all(at < horizon for at in times):
            _delete(destination, files)
            _delete(destination, list_files(destination, name, CHANGES))
        elif base := bases.get(name):
            _delete(destination, (file for file in files if file < base))
            _delete(destination, _superseded(destination, name, base))
    destination.delete_abandoned(time.time() - ABANDONED_SECONDS)


def _superseded(destination: Destination, generation: str, base: File) -> Iterator[File]:
    for file in list_files(destination, generation, CHANGES):
        if file.last <= base.last and file.time < base.time:
            yield file


def _delete(destination: Destination, files: Iterable[File]) -> None:
    names = (file.name for file in files)
    while batch := list(islice(names, 1000)):
        destination.delete(batch)
