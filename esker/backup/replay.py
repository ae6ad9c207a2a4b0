"""Appends a backup's newest changes to a member that was restored from it earlier."""

from __future__ import annotations

import tempfile

from esker.backup.catalog import Catalog, Point
from esker.backup.errors import BackupError, BadBackupFile
from esker.backup.files import Auth
from esker.backup.rebuild import Tail, stale_auth
from esker.mvcc.revision import decode_row_key
from esker.snapshots.reporter import Reporter
from esker.snapshots.restored_member import RestoredMember


def replay_tail(
    catalog: Catalog,
    point: Point,
    data_dir: str,
    wal_dir: str,
    *,
    lease_ttl: int,
    old_auth: bool,
    reporter: Reporter,
) -> tuple[int, list[int]]:
    """Advance the member to `point`. Return its old revision, and the leases with guessed TTLs.

    Raises BackupError or RestoreError, before anything has changed, if the two do not fit.
    """
    member, generation = RestoredMember(data_dir, wal_dir), point.generation
    revision = member.revision
    if not generation.extent.first <= revision <= point.revision:
        raise BackupError(
            f"{data_dir} is at revision {revision}, and the backup leads from"
            f" {generation.extent.first} to {point.revision}. Restore it again, with"
            " --bump-revision 0"
        )
    # Start a revision early where possible, to check that this is the member's history.
    after = max(revision - 1, min((file.after for file in generation.changes), default=revision))
    if (reached := generation.reach(after)) < point.revision:
        raise BackupError(f"{catalog.describe_gap(generation, reached)}. Restore {data_dir} again")
    with tempfile.TemporaryFile() as spool:
        tail = Tail(spool, after, point.revision)
        try:
            tail.load(catalog.destination, generation, reporter)
        except BadBackupFile as error:
            damaged = Point(generation.without([error.name]), point.revision)
            raise catalog.unrestorable(damaged, str(error)) from error
        for position, _, message in tail.rows():
            if decode_row_key(position).main > revision:
                break
            if member.contradicts(position, message):
                raise BackupError(f"{data_dir} was not restored from {generation.name}")
        auth = Auth.stored_in(member.auth)
        # A snapshot of the very point may know of users that no change file does.
        snapshots = sorted(file for file in generation.snapshots if file.last == point.revision)
        wanted = [tail.auth, *(file.auth for file in snapshots[-1:])]
        if any(each.enabled and not auth.covers(each) for each in wanted) and not old_auth:
            raise stale_auth(auth, f"the point from which {data_dir} was restored")
        tail.after = revision
        leases, guessed = tail.lease_rows(member.leases, lease_ttl)
        if revision < point.revision:
            rows = ((position, message) for position, _, message in tail.rows())
            member.advance(point.revision, rows, leases, tail.cluster_rows(), tail.compacted)
    if member.is_bumped:
        reporter.note(f"{data_dir} keeps its revision bump, so its history is compacted.")
    return revision, guessed
