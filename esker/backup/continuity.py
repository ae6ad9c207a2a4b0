"""Decides whether a cluster follows from a backup that has missed some of its changes.

A watch proves that by replaying the backup's last revision. Once that is compacted, a cluster that
moved on looks just like one that lost its disk and has since passed the old revision, because both
have the same ID. Their keys differ, though: every key that claims to have been created before the
end of the backup must be in the backup.

Keys that are missing may have been deleted, but a cluster that was started from an old copy looks
the same. Such a cluster has restarted, and lacks all of the backup's last writes. That, or a large
loss, begins a new epoch. Neither is proof, so retention keeps the state before every gap.

A rollback that passes all of this is caught by the next snapshot, which must equal the backup.

Only a comparison that was carried out says anything about the cluster. If the backup cannot be
read, these functions raise.
"""

from __future__ import annotations

import hashlib
import shlex
import struct
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from esker.backup.catalog import Catalog, Point, latest_restorable
from esker.backup.destination import Destination
from esker.backup.files import epoch_of
from esker.backup.live_keys import LiveKeys, side_by_side, summarize
from esker.backup.rebuild import open_history, snapshot_changes
from esker.bbolt.reader import BboltFile
from esker.client import BlockingClient, Compacted, Error, KeyValue
from esker.client.probes import read_gauge
from esker.client.transport.codec import decode
from esker.node.files.restore import SAFE_BUMP
from esker.objects.quoting import quoted

LOST_SHARE, LOST_KEYS = 0.1, 100
"""A cluster is doubted if it has shrunk by both of these, or by LOST_SHARE_ALONE. Keys with leases
do not count.
"""
LOST_SHARE_ALONE = 0.75
START_TIME_ERROR_SECONDS = 1.0
"""A process derives its start time from the boot time, which is rounded down."""

_VERSION = struct.Struct("4q")


class _Version(NamedTuple):
    """A key as the backup has it."""

    created: int
    modified: int
    number: int
    lease: int

    def leads_to(self, pair: KeyValue, revision: int) -> bool:
        """Return whether a key that was like this at `revision` can have become `pair`."""
        if pair.create_revision != self.created:
            return False
        if pair.mod_revision > revision:
            return pair.version > self.number
        return (pair.mod_revision, pair.version) == (self.modified, self.number)


def find_discontinuity(catalog: Catalog, member: BlockingClient, *, restarted: bool | None) -> str:
    """Return why the cluster may not follow from the catalog's generations, or an empty string.

    It reads a whole snapshot, and the cluster's keys without their values. `restarted` is from
    `has_restarted`. Raises BackupError, OSError and the client's errors.
    """
    point = latest_restorable(catalog.generations)
    if point is None:
        return ""
    with tempfile.TemporaryFile() as spool:
        with open_history(catalog, point) as history:
            known = summarize(spool, history.rows(), _pack_version)
        try:
            return _compare(known, point, member, point.revision, restarted=restarted)
        except Compacted:
            return _compare(known, point, member, 0, restarted=restarted)


def compare_with_snapshot(catalog: Catalog, point: Point, snapshot: BboltFile) -> str:
    """Return how `point` differs from a snapshot at the same revision, or an empty string.

    Raises BackupError, DamagedFile and OSError.
    """
    with tempfile.TemporaryFile() as spool:
        with open_history(catalog, point) as history:
            replayed = summarize(spool, history.rows(), digest)
        actual = summarize(spool, snapshot_changes(snapshot), digest)
        return describe_difference(replayed, actual, "the backup")


def digest(message: bytes) -> bytes:
    """Summarize a key's value, revisions, version and lease."""
    return hashlib.sha256(message).digest()[:12]


def describe_difference(one: LiveKeys, other: LiveKeys, reference: str) -> str:
    """Return an empty string if there is none."""
    keys = (key for key, left, right in side_by_side(one, other) if left != right)
    if (first := next(keys, None)) is None:
        return ""
    return f"{1 + sum(1 for _ in keys)} keys differ from {reference}, such as {quoted(first)}"


def has_restarted(client: BlockingClient, since: float) -> bool | None:
    """Return whether all members that tell have started since that Unix time; None if none does."""
    found = None
    for endpoint in client.endpoints:
        with suppress(Error):
            started = read_gauge(client.settings, endpoint, "process_start_time_seconds")
            if started + START_TIME_ERROR_SECONDS < since:
                return False
            found = True
    return found


def _pack_version(message: bytes) -> bytes:
    pair = decode(KeyValue, message)
    return _VERSION.pack(pair.create_revision, pair.mod_revision, pair.version, pair.lease)


def _compare(
    known: LiveKeys, point: Point, member: BlockingClient, revision: int, *, restarted: bool | None
) -> str:
    """Compare the backup at `point` with the cluster at `revision`, or now if that is 0."""
    pairs = member.range("", prefix=True, keys_only=True, revision=revision)
    versions = ((key, _Version(*_VERSION.unpack(packed))) for key, packed in known)
    before = after = 0  # The numbers of keys without a lease.
    has_survivor = False
    confirmed = 0  # The cluster has shared the backup's history up to this revision.
    last_missing = 0, b""  # The revision and name of the newest missing key without a lease.
    for key, version, pair in side_by_side(versions, ((pair.key, pair) for pair in pairs)):
        if version and not version.lease:
            before += 1
        # The backup's lease decides, so that a key counts on both sides or on neither. Besides,
        # etcd 3.7 omits the lease from a list of keys (etcd issue 22209).
        if pair and not (version or pair).lease:
            after += 1
        if pair and pair.create_revision <= point.revision:
            if version is None or not version.leads_to(pair, point.revision):
                return f"its key {quoted(key)} contradicts revision {point.revision} of the backup"
            has_survivor = True
            if pair.mod_revision == version.modified:
                confirmed = max(confirmed, version.modified)
        elif version and revision:
            return f"at revision {revision}, it lacks the backup's key {quoted(key)}"
        elif version and not version.lease:
            last_missing = max(last_missing, (version.modified, key))
    if pairs.revision >= point.revision + SAFE_BUMP:
        return "its revision has been bumped"
    if before and not has_survivor:
        return "it has none of the keys in the backup"
    if before - after > min(max(LOST_SHARE * before, LOST_KEYS), LOST_SHARE_ALONE * before):
        return f"it has shrunk by {before - after} keys, of the backup's {before} without a lease"
    modified, key = last_missing
    if modified > confirmed and restarted:
        return f"it has restarted, and lacks the last keys written, such as {quoted(key)}"
    return ""


def describe_gap_after(destination: Destination, point: Point, *, may_delete: bool) -> str:
    """Tell the operator why `point`, the last state of an earlier generation, is being kept."""
    generation = f"--generation={point.generation.name}"
    undo = ["undo", "--all", "--dry-run", f"--to={point.revision}", "--backup"]
    text = (
        f"the backup has a gap after {point}, and keeps that state in case the cluster"
        f" lost data. `{_command(undo, destination, generation)}`, with the"
        " cluster's --endpoints and login, lists the keys that have changed since, with missing"
        " leased ones as skipped. To put a whole prefix back as it was then, give it instead of"
        " --all and --dry-run"
    )
    if may_delete:
        delete = _command(["backup", "delete"], destination, generation)
        text += f". If none was lost, and you need no point before the gap, run `{delete}`"
    return text


def describe_epochs(destination: Destination) -> str:
    """Tell the operator that the destination has several epochs."""
    restore = _command(["backup", "restore"], destination, "restored.db")
    return (
        "the cluster has gone backwards or was replaced, and the backup keeps the generations from"
        f" before that. If it was unintended, data is missing: `{restore}` shows the keys of each"
    )


def advise_deletion(destination: Destination, generations: Iterable[str], current: str) -> str:
    """Say how to delete the other epochs. `current` must be known to match the running cluster."""
    others = [f"--generation={name}" for name in generations if epoch_of(name) != epoch_of(current)]
    delete = _command(["backup", "delete"], destination, *others)
    return f"If the cluster now has the right data, as after a restore or a move, run `{delete}`"


def _command(words: list[str], destination: Destination, *rest: str) -> str:
    return shlex.join(["eskerctl", *words, destination.url, *rest, *destination.keys.option])
