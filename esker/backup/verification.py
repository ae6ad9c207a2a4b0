"""`backup verify`: reads every file, restores, and compares the result with independent data.

There are two references: the running cluster, and the newest snapshot, which the changes must
reproduce from the snapshot before it.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from esker.backup.catalog import Catalog, Generation, Point, latest_point
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile
from esker.backup.files import File, fetch_changes, fetch_snapshot, unpack_changes
from esker.backup.rebuild import fetch_all, open_history, write_snapshot
from esker.client import BlockingClient, Error
from esker.mvcc.backend import KEY
from esker.mvcc.kv import KeyValue
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.record import decode_event, message_of
from esker.mvcc.revision import is_tombstone
from esker.node.codec.protobuf import writer
from esker.node.storage.bootstrap import Directories
from esker.node.storage.restore import GENERATION, RestoreError, restore_snapshot
from esker.objects.quoting import quoted
from esker.reporter import Reporter

OK, FAILED, SKIPPED = "ok", "FAILED", "skipped"

Digests = dict[bytes, bytes]
"""A digest of each live key's value, revisions, version and lease."""


class Verdict(NamedTuple):
    part: str
    result: str
    detail: str


def verify(
    catalog: Catalog, client: BlockingClient, reporter: Reporter, *, cluster_required: bool
) -> Iterator[Verdict]:
    """Yield the verdicts as they become known. Changes nothing."""
    latest = latest_point(catalog.generations)
    expected: Digests | Verdict
    try:
        # Read the cluster first, before it compacts that revision.
        expected = _read_cluster(client, latest)
    except Error as error:
        expected = Verdict("cluster", FAILED if cluster_required else SKIPPED, error.message)

    bad: set[str] = set()
    for generation in catalog.generations:
        problems = dict(_bad_files(catalog, generation, reporter))
        bad |= problems.keys()
        yield from (Verdict("files", FAILED, problem) for problem in problems.values())
    if not bad:
        count = sum(len(each.snapshots) + len(each.changes) for each in catalog.generations)
        yield Verdict("files", OK, f"all {count} match their checksums, and none is missing")
    usable = [each.without(bad) for each in catalog.generations]
    points = [Point(each, span.last) for each in usable for span in each.spans()]
    if not points:
        yield Verdict("restore", FAILED, "no point can be restored")
        return
    point = points[-1]
    if not bad and point.revision != latest.revision:
        yield Verdict("files", FAILED, f"{latest.generation.name} has no snapshot yet")
    try:
        restored = _restore(catalog, point, reporter)
        yield Verdict(
            "restore", OK, f"the latest restorable point, {point}, has {len(restored)} keys"
        )
        if isinstance(expected, Verdict):
            yield expected
        elif (point.generation.name, point.revision) == (latest.generation.name, latest.revision):
            yield _compare(
                "cluster", restored, expected, f"the cluster at revision {point.revision}"
            )
        yield _replay_to_snapshot(catalog, point.generation, reporter)
    except (BackupError, RestoreError) as error:
        yield Verdict("restore", FAILED, str(error))


def _bad_files(
    catalog: Catalog, generation: Generation, reporter: Reporter
) -> Iterator[tuple[str, str]]:
    """Yield the name and the problem of every file that is damaged or missing."""
    named: set[str] = set()

    def check(destination: Destination, file: File) -> BadBackupFile | None:
        try:
            contents = unpack_changes(file, fetch_changes(destination, file))
        except BadBackupFile as error:
            return error
        named.add(contents.snapshot)
        return None

    for _, error in fetch_all(catalog.destination, generation.changes, check, reporter):
        if error:
            yield error.name, str(error)
    for file in generation.snapshots:
        try:
            fetch_snapshot(catalog.destination, file, None)
        except BadBackupFile as error:
            yield error.name, str(error)
    for name in generation.missing_snapshots(named):
        yield name, f"{name} is missing"
    reached = generation.extent.first
    for file in generation.changes:
        if file.after > reached:
            yield f"before {file.name}", catalog.describe_gap(generation, reached)
        reached = max(reached, file.last)


def _read_cluster(client: BlockingClient, point: Point) -> Digests:
    """Raises Error if the cluster is unreachable, has compacted `point`, or is another one."""
    found: Digests = {}
    encode = writer(KeyValue)
    for page in client.range("", prefix=True, revision=point.revision).pages():
        if page.header.cluster_id != point.generation.cluster_id:
            raise Error("the endpoints belong to another cluster")
        found |= {pair.key: _digest(encode(pair)) for pair in page.kvs}
    return found


def _restore(catalog: Catalog, point: Point, reporter: Reporter) -> Digests:
    """Create a member's data directory as an operator would, and read its keys."""
    with tempfile.TemporaryDirectory() as directory:
        path, data_dir = os.path.join(directory, "snapshot.db"), os.path.join(directory, "data")
        write_snapshot(catalog, point, path, bump=0, reporter=reporter)
        url = "http://localhost:2380"
        restore_snapshot(
            path,
            name="verify",
            data_dir=data_dir,
            wal_dir="",
            initial_cluster=f"verify={url}",
            initial_cluster_token="verify",
            initial_advertise_peer_urls=url,
        )
        backend = Directories.under(data_dir, "").backend
        with read_file(os.path.join(backend, GENERATION, "data.mdb")) as database:
            return _digests(
                (position, decode_event(position, row).kv.key, message_of(position, row))
                for position, row in database.rows(KEY)
            )


def _replay_to_snapshot(catalog: Catalog, generation: Generation, reporter: Reporter) -> Verdict:
    newest = generation.snapshots[-1]
    earlier = generation.without([f.name for f in generation.snapshots if f.last == newest.last])
    if earlier.plan(newest.last) is None:
        return Verdict("replay", SKIPPED, "no earlier snapshot leads to the newest one")
    sides = []
    for source in (earlier, generation):
        with open_history(catalog, Point(source, newest.last), reporter) as history:
            sides.append(_digests(history.rows()))
    return _compare("replay", sides[0], sides[1], f"the snapshot at revision {newest.last}")


def _digests(rows: Iterable[tuple[bytes, bytes, bytes]]) -> Digests:
    found: Digests = {}
    for position, key, message in rows:
        if is_tombstone(position):
            found.pop(key, None)
        else:
            found[key] = _digest(message)
    return found


def _digest(message: bytes) -> bytes:
    return hashlib.sha256(message).digest()[:12]


def _compare(part: str, restored: Digests, expected: Digests, reference: str) -> Verdict:
    if restored == expected:
        return Verdict(part, OK, f"all {len(expected)} keys equal {reference}")
    keys = {key for key, _ in restored.items() ^ expected.items()}
    return Verdict(
        part, FAILED, f"{len(keys)} keys differ from {reference}, such as {quoted(min(keys))}"
    )
