"""Decides whether a cluster follows from a backup that has missed some of its changes.

A watch proves that by replaying the backup's last revision. Once that is compacted, a cluster that
moved on looks just like one that lost its disk and has since passed the old revision, because both
have the same ID. Their keys differ, though: every key that claims to have been created before the
end of the backup must be in the backup. An application may seed a new cluster with the very same
keys, so a cluster that has shrunk to a fraction is doubted too.
"""

from __future__ import annotations

import shlex
import zlib
from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from esker.backup.catalog import Catalog, Point, latest_restorable
from esker.backup.errors import BackupError, DestinationError
from esker.backup.files import epoch_of
from esker.backup.rebuild import open_history
from esker.client import BlockingClient, Compacted, KeyValue, op, rpcs
from esker.client.codec import decode
from esker.mvcc.revision import is_tombstone
from esker.node.api.messages import RangeRequest
from esker.objects.quoting import quoted

WITNESSES_MAX = 1000
REMAINING_SHARE_MIN = 0.25


def find_discontinuity(catalog: Catalog, member: BlockingClient) -> str:
    """Return why the cluster may not follow from the catalog's generations, or an empty string.

    It reads a whole snapshot. Raises DestinationError and the client's errors.
    """
    point = latest_restorable(catalog.generations)
    if point is None:
        return ""
    try:
        witnesses, count = _old_keys(member, point, point.revision)
    except Compacted:
        witnesses, count = _old_keys(member, point, 0)
    try:
        known, count_then = _look_up(catalog, point, witnesses)
    except DestinationError:
        raise
    except (BackupError, OSError) as error:
        return f"it cannot be compared with the backup ({error})"
    for key, now in witnesses.items():
        then = known.get(key)
        is_same_key = then is not None and then.create_revision == now.create_revision
        if not is_same_key or (now.mod_revision <= point.revision and now != then):
            return f"its key {quoted(key)} contradicts revision {point.revision} of the backup"
    if count_then and not witnesses:
        return f"it has none of the {count_then} keys in the backup"
    if count < REMAINING_SHARE_MIN * count_then:
        return f"it has {count} keys, and the backup has {count_then}"
    return ""


def _old_keys(
    member: BlockingClient, point: Point, revision: int
) -> tuple[dict[bytes, KeyValue], int]:
    """Return some of the cluster's keys that are not newer than `point`, and the number of all."""
    request = RangeRequest(*op.key_range("", prefix=True), count_only=True, revision=revision)
    count = member.call(rpcs.RANGE, request).count
    pairs = member.range("", prefix=True, revision=revision)
    old = (pair for pair in pairs if pair.create_revision <= point.revision)
    return {pair.key: _digested(pair) for pair in islice(old, WITNESSES_MAX)}, count


def _look_up(
    catalog: Catalog, point: Point, keys: dict[bytes, KeyValue]
) -> tuple[dict[bytes, KeyValue], int]:
    """Return the backup's versions of `keys`, and the number of all its keys."""
    found: dict[bytes, KeyValue] = {}
    with open_history(catalog, point) as history:
        for position, key, message in history.rows():
            if is_tombstone(position):
                found.pop(key, None)
            elif key in keys:
                found[key] = _digested(decode(KeyValue, message))
        return found, len(history.keys())


def _digested(pair: KeyValue) -> KeyValue:
    return replace(pair, value=zlib.crc32(pair.value).to_bytes(4))


def describe_epochs(url: str, generations: Iterable[str], current: str) -> str:
    """Tell the operator that `generations` are not all of the `current` one's epoch."""
    others = [name for name in generations if epoch_of(name) != epoch_of(current)]
    restore = shlex.join(["eskerctl", "backup", "restore", url, "restored.db"])
    delete = shlex.join(
        ["eskerctl", "backup", "delete", url, *(f"--generation={name}" for name in others)]
    )
    return (
        "the cluster has gone backwards or was replaced, and the backup keeps what it had before."
        f" If that was unintended, data is missing: `{restore}` shows the keys of each history."
        f" If the cluster now has the right data, as after a restore or a move, run `{delete}`"
    )
