"""Takes the snapshots, checks that the destination still has what it accepted, and deletes the
files that have expired.

What is due follows from the destination's listing, so neither a restart nor a second process causes
extra snapshots. A snapshot is also due when users or roles have changed, since only it has them,
and when the key has, so that the files of the old key can expire.
"""

from __future__ import annotations

import logging
import math
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, NoReturn

from esker.backup.catalog import Catalog, Generation, Point
from esker.backup.continuity import advise_deletion, compare_with_snapshot, describe_epochs
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, DestinationError, MissingKey
from esker.backup.files import (
    SNAPSHOTS,
    UNKNOWN_AUTH,
    Auth,
    File,
    delete_files,
    epoch_of,
    list_files,
    list_generations,
    parse_name,
    start_of,
    store_snapshot,
)
from esker.backup.rebuild import snapshot_auth, snapshot_revisions
from esker.backup.status import Source, Status
from esker.bbolt.reader import BboltFile, DamagedFile
from esker.client import BlockingClient, Error, rpcs
from esker.snapshots.download import PROBE_SECONDS, download_to, is_corrupt
from esker.tool_error import ToolError

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
"""Each check lists the change files since the last snapshot, which S3 charges for."""
WATCH_SECONDS = 60.0
"""How long a downloaded snapshot waits for the watch to confirm it."""
PAUSE_SECONDS_MAX = 300.0
"""Failed snapshots, and those for changed users, are spaced out up to this. Each makes a member
copy its database.
"""
COMPARISON_ATTEMPTS = 3
"""A file can seem to be missing once, as when a second process has just let it expire."""
REMINDER_SECONDS = 600.0
POLL_SECONDS = 0.1
ABANDONED_SECONDS = 6 * 3600
"""An upload that is still unfinished after this long belongs to a process that was killed."""


class Keeper:
    """Runs in its own thread, so that changes are shipped during a snapshot.

    - `_base`: the snapshot from which the changes have yet to be found complete.
    - `_not_before`, `_pause`: when the next unscheduled snapshot may start, and the pause after it.
    """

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
        self._base: File | None = None
        self._not_before, self._pause = 0.0, 1.0
        self._started, self._next_reminder = time.time(), 0.0
        self._failed_comparisons = 0

    def run(self) -> NoReturn:
        checked: tuple[str, Auth] | None = None
        next_check = 0.0
        while True:
            time.sleep(POLL_SECONDS)
            source = self._status.source
            if source is None or source.generation in self._status.damaged | self._status.doubts:
                continue
            if (source.generation, source.auth) == checked and time.monotonic() < next_check:
                continue
            if checked is None or checked[0] != source.generation:
                self._base, self._not_before, self._pause = None, 0.0, 1.0
            checked, wait = (source.generation, source.auth), CHECK_SECONDS
            try:
                self._count_epochs(source)
                if generation := self._list_if_complete(source):
                    wait = min(wait, self._snapshot_if_due(source, generation))
            except (Error, ToolError, DamagedFile, OSError) as error:
                self._status.failed("snapshot", str(error))
                wait = min(wait, self._postpone())
            next_check = time.monotonic() + wait

    def _count_epochs(self, source: Source) -> None:
        names = list_generations(self._destination)
        others = (name for name in names if epoch_of(name) != epoch_of(source.generation))
        # An epoch without a snapshot has nothing to restore.
        kept = (name for name in others if any(list_files(self._destination, name, SNAPSHOTS)))
        count = 1 + len(set(map(epoch_of, kept)))
        is_due = count > self._status.epochs or time.monotonic() >= self._next_reminder
        self._status.epochs = count
        if count > 1 and is_due:
            self._next_reminder = time.monotonic() + REMINDER_SECONDS
            deletion = advise_deletion(self._destination, names, source.generation)
            log.error("%s. %s", describe_epochs(self._destination), deletion)

    def _list_if_complete(self, source: Source) -> Generation | None:
        """Return the generation's recent files, or record that some have been lost.

        That happens if the destination was unmounted for a while: the files that went to the mount
        point are hidden afterwards.
        """
        stored, base = source.stored, self._base
        # After a step of the clock, recent files have old times, so only a full listing is proof.
        for since in (base.time, 0) if base else (0,):
            generation = Generation.read(self._destination, source.generation, since)
            if _is_complete(generation, base, stored):
                self._base = max(generation.snapshots, default=None)
                return generation
        reason = f"{self._destination.url} has lost files of {source.generation}"
        self._status.lost_files(source.generation, reason, max(generation.spans(), default=None))
        return None

    def _snapshot_if_due(self, source: Source, generation: Generation) -> float:
        """Return the seconds until one may be due."""
        # A snapshot from the future, after a change of the clock, must not postpone the next one.
        past = [file for file in generation.snapshots if file.time <= time.time()]
        self._status.snapshot = max(past, default=None)
        newest = self._newest_with_own_key(past)
        left = newest.time + self._interval - time.time() if newest else 0
        wanted = Auth(enabled=True) if source.auth == UNKNOWN_AUTH else source.auth
        if newest and left > 0 and newest.auth.covers(wanted):
            return left
        if (paused := self._not_before - time.monotonic()) > 0:
            return paused
        try:
            # Delete first, in case the destination is full.
            delete_expired(self._destination, source.generation, time.time() - self._retention)
            self._status.recovered("retention")
        except BackupError as error:
            self._status.failed("retention", str(error))
        self._status.snapshot = self._take_snapshot(source)
        self._status.recovered("snapshot")
        self._base = self._base or self._status.snapshot
        log.info("saved %s", self._status.snapshot.name)
        if left > 0:
            return self._postpone()
        self._pause = 1.0
        return self._interval

    def _newest_with_own_key(self, snapshots: list[File]) -> File | None:
        """None if another key had been used last when this process started. Later snapshots with
        another key do not count, or two processes would keep answering each other's.
        """
        key = self._destination.keys.current
        counted = (file for file in snapshots if file.key == key or file.time < self._started)
        newest = max(counted, default=None)
        return newest if newest and newest.key == key else None

    def _postpone(self) -> float:
        pause, self._pause = self._pause, min(2 * self._pause, PAUSE_SECONDS_MAX)
        self._not_before = time.monotonic() + pause
        return pause

    def _take_snapshot(self, source: Source) -> File:
        with tempfile.TemporaryFile() as file:
            now = time.time()
            self._download(source, file)
            snapshot = BboltFile(file)
            revision, auth = snapshot_revisions(snapshot)[1], snapshot_auth(snapshot)
            self._wait_for_watch(source, revision)
            self._check_follows(source, snapshot, revision)
            return store_snapshot(
                self._destination, source.generation, file, revision, now, auth=auth
            )

    def _wait_for_watch(self, source: Source, revision: int) -> None:
        """If the watch outlives the download, the cluster was not restored in between."""
        rounds, deadline = self._status.rounds, time.monotonic() + WATCH_SECONDS
        while self._status.source is source:
            if self._status.rounds > rounds and source.stored >= revision:
                return
            if time.monotonic() > deadline:
                raise BackupError(f"the changes up to revision {revision} have not been stored")
            time.sleep(POLL_SECONDS)
        raise BackupError(f"the watch on {source.endpoint} was interrupted meanwhile")

    def _check_follows(self, source: Source, snapshot: BboltFile, revision: int) -> None:
        """Raise BackupError or OSError unless the snapshot equals the backup.

        It would make the earlier files expire, and they may have keys that the cluster has lost. A
        difference ends the epoch. Files that stay unusable end only the generation: the next one
        needs none of them, and retention keeps them.
        """
        status, generation = self._status, Generation.read(self._destination, source.generation)
        if all(file.last > revision for file in generation.snapshots):
            return
        catalog = Catalog(self._destination, [generation], [generation])
        try:
            difference = compare_with_snapshot(catalog, Point(generation, revision), snapshot)
        except MissingKey:
            raise
        except BackupError as error:
            self._failed_comparisons += 1
            may_pass = isinstance(error, DestinationError) and status.may_retry_reading()
            if self._failed_comparisons >= COMPARISON_ATTEMPTS and not may_pass:
                self._failed_comparisons = 0
                reason = f"a new snapshot cannot be compared with {generation.name}: {error}"
                status.lost_files(generation.name, reason, None)
            raise
        self._failed_comparisons, status.unreadable_since = 0, None
        if difference:
            reason = f"in the snapshot at revision {revision}, {difference}"
            status.doubts[generation.name] = reason
            raise BackupError(reason)

    def _download(self, source: Source, file: IO[bytes]) -> None:
        """Try one member after another, since one may lack the disk space for its copy."""
        failure: Exception = BackupError("no member is both up to date and intact")
        for endpoint in self._healthy_members(source):
            file.seek(0)
            file.truncate()
            try:
                return download_to(self._client.at(endpoint), file)
            except Error as error:
                failure = error
        raise failure

    def _healthy_members(self, source: Source) -> Iterator[str]:
        """Yield those that have the same leader as the member that is being watched. The leader
        comes last, because every write waits for its disk.
        """
        client = self._client.with_options(timeout=self._client.settings.timeout or PROBE_SECONDS)
        watched, leaders = client.at(source.endpoint).call(rpcs.STATUS), []
        for endpoint in client.endpoints:
            with suppress(Error):
                status = client.at(endpoint).call(rpcs.STATUS)
                header = status.header
                is_same_cluster = header.cluster_id == watched.header.cluster_id
                if is_corrupt(status) or not is_same_cluster or status.leader != watched.leader:
                    continue
                client.at(endpoint).get("health")  # Fails on a learner, or without a quorum.
                if status.leader == header.member_id:
                    leaders.append(endpoint)
                else:
                    yield endpoint
        yield from leaders


def _is_complete(generation: Generation, base: File | None, revision: int) -> bool:
    """Return whether the changes lead to `revision` from `base` or the newest snapshot."""
    if base is None:
        return (
            not generation.snapshots or generation.reach(generation.snapshots[-1].last) >= revision
        )
    # Another process may have deleted `base` as expired, but only in favor of a later one.
    start = next((file for file in generation.snapshots if file >= base), None)
    return start is not None and generation.reach(start.last) >= revision


def delete_expired(destination: Destination, current: str, cutoff: float) -> None:
    """In the epoch of the generation `current`, delete the files that no restore to a time after
    `cutoff` (Unix seconds) needs.

    Only a snapshot from before the cutoff makes files expire. A generation that is followed by a
    gap keeps its last state, because the cluster may have lost data then. A file must be older by
    revision as well as by time, so a wrong clock cannot cost the latest point.
    """
    names = [name for name in list_generations(destination) if epoch_of(name) == epoch_of(current)]
    generations, now = [Generation.read(destination, name) for name in names], time.time()
    recent = (f for g in generations for f in g.files if cutoff < f.time <= now)
    # A snapshot that follows a recent file is recent too, whatever the clock said.
    oldest_needed = min((file.last for file in recent), default=math.inf)
    bases = {}
    for each in generations:
        if old := [f for f in each.snapshots if f.time <= cutoff and f.last <= oldest_needed]:
            bases[each.name] = max(old)
    for generation in generations:
        files = generation.files
        is_superseded = any(
            all(_precedes(file, bases[other.name]) for file in files)
            for other in generations
            if other.name in bases
            if not generation.snapshots or _continues(other, generation)
        )
        if is_superseded and generation.name != current:
            delete_files(destination, files)
        elif base := bases.get(generation.name):
            delete_files(destination, (file for file in generation.snapshots if file < base))
            # A restart continues from the last change file, which is old if the cluster is idle.
            last = generation.last_changes
            kept = last if last and last.last >= base.last else None
            expired = (f for f in generation.changes if _precedes(f, base) and f != kept)
            delete_files(destination, expired)
    destination.delete_abandoned(now - ABANDONED_SECONDS, parse_name)


def _continues(later: Generation, earlier: Generation) -> bool:
    """Return whether there is no gap in between, as when two processes have backed up together.

    `later` must have begun by the last snapshot of `earlier`, which has shown that the cluster had
    lost nothing until then.
    """
    old, new = earlier.extent, later.extent
    compared_at = max(file.time for file in earlier.snapshots)
    return new.first <= old.last and new.start <= old.end and start_of(later.name) <= compared_at


def _precedes(file: File, base: File) -> bool:
    return file.last <= base.last and file.time < base.time
