"""Decides whether a cluster follows from a backup that has missed some of its changes.

A watch proves that by replaying the backup's last revision. Once that is compacted, a cluster that
moved on looks just like one that lost its disk and has since passed the old revision, because both
have the same ID. Their keys differ, though: every key that claims to have been created before the
end of the backup must be in the backup. Keys that are missing may simply have been deleted, but a
cluster that was started from an old copy looks the same, so a large loss is doubted too.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from esker.backup.catalog import Catalog, Point, latest_restorable
from esker.backup.errors import BackupError, DestinationError
from esker.backup.files import epoch_of
from esker.backup.rebuild import KUBERNETES_BUMP, open_history
from esker.client import BlockingClient, Compacted, KeyValue
from esker.client.codec import decode
from esker.mvcc.revision import is_tombstone
from esker.objects.quoting import quoted

LOST_SHARE, LOST_KEYS = 0.1, 100
"""A cluster is doubted if it has shrunk by both of these, or by LOST_SHARE_ALONE. Keys with leases
do not count.
"""
LOST_SHARE_ALONE = 0.75

_Known = dict[bytes, tuple[int, int, int]]
"""Each key's create revision, mod revision and lease."""


def find_discontinuity(catalog: Catalog, member: BlockingClient) -> str:
    """Return why the cluster may not follow from the catalog's generations, or an empty string.

    It reads a whole snapshot, and the cluster's keys without their values. Raises DestinationError
    and the client's errors.
    """
    point = latest_restorable(catalog.generations)
    if point is None:
        return ""
    try:
        known = _read_backup(catalog, point)
    except DestinationError:
        raise
    except (BackupError, OSError) as error:
        return f"it cannot be compared with the backup ({error})"
    try:
        return _compare(known, point, member, point.revision)
    except Compacted:
        return _compare(known, point, member, 0)


def _read_backup(catalog: Catalog, point: Point) -> _Known:
    known: _Known = {}
    with open_history(catalog, point) as history:
        for position, key, message in history.rows():
            if is_tombstone(position):
                known.pop(key, None)
            else:
                pair = decode(KeyValue, message)
                known[key] = pair.create_revision, pair.mod_revision, pair.lease
    return known


def _compare(known: _Known, point: Point, member: BlockingClient, revision: int) -> str:
    pairs = member.range("", prefix=True, keys_only=True, revision=revision)
    survivors = count = 0
    for pair in pairs:
        if not pair.lease:
            count += 1
        if pair.create_revision > point.revision:
            continue
        created, modified, _ = known.get(pair.key, (0, 0, 0))
        is_version_known = pair.mod_revision == modified or pair.mod_revision > point.revision
        if pair.create_revision != created or not is_version_known:
            return f"its key {quoted(pair.key)} contradicts revision {point.revision} of the backup"
        survivors += 1
    before = sum(1 for _, _, lease in known.values() if not lease)
    if pairs.revision >= point.revision + KUBERNETES_BUMP:
        return "its revision has been bumped"
    if before and not survivors:
        return "it has none of the keys in the backup"
    if before - count > min(max(LOST_SHARE * before, LOST_KEYS), LOST_SHARE_ALONE * before):
        return f"it has {count} keys without a lease, and the backup has {before}"
    return ""


def describe_epochs(url: str) -> str:
    """Tell the operator that the destination has several epochs."""
    restore = shlex.join(["eskerctl", "backup", "restore", url, "restored.db"])
    return (
        "the cluster has gone backwards or was replaced, and the backup keeps what it had before."
        f" If that was unintended, data is missing: `{restore}` shows the keys of each history"
    )


def advise_deletion(url: str, generations: Iterable[str], current: str) -> str:
    """Say how to delete the other epochs. `current` must be known to match the running cluster."""
    others = [f"--generation={name}" for name in generations if epoch_of(name) != epoch_of(current)]
    delete = shlex.join(["eskerctl", "backup", "delete", url, *others])
    return f"If the cluster now has the right data, as after a restore or a move, run `{delete}`"
