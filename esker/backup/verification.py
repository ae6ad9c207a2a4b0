"""`backup verify`: could the present be restored?

It reads every file, restores the latest point, and checks the result as a starting member would.
The keys are compared with two references: the running cluster, and the newest snapshot, which the
changes must reproduce from the snapshot before it.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from typing import IO, NamedTuple

from esker.backup.auth import METRIC_ADVICE, ROOT_ADVICE, AuthReader
from esker.backup.catalog import (
    HOLE_SECONDS,
    Catalog,
    Generation,
    Point,
    latest_point,
    latest_restorable,
)
from esker.backup.continuity import (
    advise_deletion,
    describe_difference,
    describe_epochs,
    describe_gap_after,
    digest,
)
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile, MissingKey
from esker.backup.files import (
    UNKNOWN_AUTH,
    Auth,
    File,
    fetch_snapshot,
    read_changes,
    require_keys,
)
from esker.backup.live_keys import LiveKeys, summarize
from esker.backup.moments import show_time
from esker.backup.rebuild import (
    Restored,
    describe_unconfirmed,
    fetch_all,
    last_confirmed,
    open_history,
    write_snapshot,
)
from esker.client import BlockingClient, Compacted, Error, LoginRequired, rpcs
from esker.mvcc.backend import KEY
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.pairs import event_of
from esker.mvcc.record import message_of
from esker.node.files.bootstrap import Directories
from esker.node.files.restore import GENERATION, RestoreError, restore_snapshot
from esker.node.files.verification import verify_member
from esker.protocol.codec.protobuf import writer
from esker.protocol.kv import KeyValue
from esker.protocol.messages import RangeRequest, ResponseHeader
from esker.scratch import scratch_directory
from esker.snapshots.reporter import Reporter

OK, FAILED, SKIPPED, WARNING = "ok", "FAILED", "skipped", "warning"

CATCH_UP_SECONDS = 10.0
"""A running backup has the cluster's revision within this time."""
_READ_ATTEMPTS = 3


class Verdict(NamedTuple):
    part: str
    result: str
    detail: str


class _Present(NamedTuple):
    """The cluster's keys at the end of the backup, or else a verdict, and its users and roles."""

    keys: LiveKeys | Verdict
    auth: Auth | None = None


def verify(
    catalog: Catalog, client: BlockingClient | None, reporter: Reporter, *, cluster_required: bool
) -> Iterator[Verdict]:
    """Yield the verdicts. Changes nothing.

    Without a `client`, only the files are checked, however old they are. If the cluster is not
    required and cannot be read, they must be recent. Raises MissingKey unless the keys open the
    latest point.
    """
    require_keys(catalog.destination, catalog.generations[-1].newest_files)
    present = _Present(Verdict("cluster", SKIPPED, "--generation checks only the files"))
    with tempfile.TemporaryFile() as spool:
        if client is not None:
            try:
                # Read the cluster first, before it compacts that revision.
                catalog, present = _read_present(catalog, client, spool)
            except Error as error:
                hint = ". Log in with --user" if isinstance(error, LoginRequired) else ""
                failed = Verdict("cluster", FAILED, error.message + hint)
                present = _Present(failed if cluster_required else _by_age(catalog, error))
        verdicts = list(_check(catalog, present, spool, reporter))
    # Unless the newest generation is a good backup of the running cluster, keep the others.
    may_delete = present.auth is not None and all(each.result != FAILED for each in verdicts)
    yield from _check_generations(catalog, may_delete=may_delete)
    yield from _check_encryption(catalog)
    yield from verdicts


def _check_encryption(catalog: Catalog) -> Iterator[Verdict]:
    """Say which keys are still needed, and whether there are files from before the first one."""
    files = [file for each in catalog.generations for file in each.files]
    counts = Counter(file.key for file in files)
    try:
        require_keys(catalog.destination, files)
    except MissingKey as error:
        yield Verdict("encryption", FAILED, str(error))
    else:
        if plain := counts.pop("", 0) * bool(catalog.destination.keys):
            detail = f"{plain} files are not encrypted. They stay until they expire or are deleted"
            yield Verdict("encryption", WARNING, detail)
        for key, count in counts.items():
            which = "the current one" if key == catalog.destination.keys.current else "an old one"
            yield Verdict("encryption", OK, f"{count} files need the key {key}... ({which})")


def _check_generations(catalog: Catalog, *, may_delete: bool) -> Iterator[Verdict]:
    """Report what retention leaves to a person: other epochs, and the states before gaps."""
    destination, names = catalog.destination, [each.name for each in catalog.generations]
    if len(catalog.epochs) > 1:
        detail = describe_epochs(destination)
        if may_delete:
            detail += f". {advise_deletion(destination, names, names[-1])}"
        yield Verdict("generations", FAILED, detail)
    *earlier, newest = catalog.epochs[-1]
    for generation in earlier:
        point = latest_restorable([generation])
        # After unreadable files, an idle cluster's next generation starts at the same revision.
        ends_before = generation.extent.end < newest.extent.start
        if point and (point.revision < newest.extent.first or ends_before):
            detail = describe_gap_after(destination, point, may_delete=may_delete)
            yield Verdict("generations", WARNING, detail)


def _check(
    catalog: Catalog, present: _Present, spool: IO[bytes], reporter: Reporter
) -> Iterator[Verdict]:
    latest = latest_point(catalog.generations)
    usable, verdicts = _check_files(catalog, reporter)
    yield from verdicts
    point = latest_restorable(usable)
    if point is None:
        yield Verdict("restore", FAILED, "no point can be restored")
        return
    is_same_epoch = point.generation.epoch == latest.generation.epoch
    is_latest = is_same_epoch and point.revision == latest.revision
    if not is_latest and not latest.generation.snapshots:
        yield Verdict("files", FAILED, f"{latest.generation.name} has no snapshot yet")
    try:
        restored, result = _restore(catalog, point, spool, reporter)
        detail = f"the latest restorable point, {point}, has {_count(restored)} keys"
        yield Verdict("restore", OK if is_latest else FAILED, detail)
        if (confirmed := last_confirmed(catalog, point)).revision < point.revision:
            why = describe_unconfirmed(confirmed, point)
            yield Verdict("auth", WARNING, f"a restore leaves out the last changes, because {why}")
        # A restore goes by what the backup recorded, which may be more than the cluster shows.
        states = filter(None, (present.auth, result.wanted_auth))
        uncovered = [each for each in states if not result.auth.covers(each)]
        if present.auth == UNKNOWN_AUTH:
            yield Verdict("auth", FAILED, METRIC_ADVICE)
        elif uncovered:
            is_enabled = any(each.enabled for each in uncovered)
            detail = f"no snapshot has the current users and roles yet. {ROOT_ADVICE}"
            yield Verdict("auth", FAILED if is_enabled else WARNING, detail)
        if isinstance(present.keys, Verdict):
            yield present.keys
        elif is_latest:
            reference = f"the cluster at revision {point.revision}"
            yield _compare("cluster", restored, present.keys, reference)
        yield _replay_to_snapshot(catalog, point.generation, spool, reporter)
    except (BackupError, RestoreError) as error:
        yield Verdict("restore", FAILED, str(error))


def _read_present(
    catalog: Catalog, client: BlockingClient, spool: IO[bytes]
) -> tuple[Catalog, _Present]:
    """Wait until the backup has the cluster's current revision, and read the cluster at the end of
    the backup. Return the new listing too. Raises Error if it is unreachable or another cluster.
    """
    auth = AuthReader(client).read()
    for _ in range(_READ_ATTEMPTS):
        header = _header(client)
        catalog = _wait_for(catalog, header, auth)
        latest = latest_point(catalog.generations)
        if header.cluster_id != latest.generation.cluster_id:
            raise Error(
                "the endpoints belong to another cluster. If that was restored from this backup,"
                " start `backup run`, and verify again"
            )
        if latest.revision < header.revision:
            problem = f"but the backup ends at {latest}. Is `backup run` running? See its log"
        elif latest.revision > _header(client).revision:
            problem = f"so it has gone backwards: the backup has {latest}"
        else:
            try:
                return catalog, _Present(_read_keys(client, latest.revision, spool), auth)
            except Compacted:
                continue
        verdict = Verdict("cluster", FAILED, f"it is at revision {header.revision}, {problem}")
        return catalog, _Present(verdict, auth)
    detail = "the backup is up to date, but the cluster compacts too fast to compare their keys"
    return catalog, _Present(Verdict("cluster", SKIPPED, detail), auth)


def _header(client: BlockingClient) -> ResponseHeader:
    return client.call(rpcs.RANGE, RangeRequest(b"\0", count_only=True)).header


def _wait_for(catalog: Catalog, header: ResponseHeader, auth: Auth) -> Catalog:
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while True:
        latest = latest_point(catalog.generations)
        is_other = latest.generation.cluster_id != header.cluster_id
        has_users = any(file.auth.covers(auth) for file in latest.generation.snapshots)
        has_caught_up = latest.revision >= header.revision and has_users
        if is_other or has_caught_up or time.monotonic() > deadline:
            return catalog
        time.sleep(0.2)
        catalog = Catalog.read(catalog.destination.url, keys=catalog.destination.keys)


def _read_keys(client: BlockingClient, revision: int, spool: IO[bytes]) -> LiveKeys:
    encode = writer(KeyValue)
    pairs = client.range("", prefix=True, revision=revision)
    return LiveKeys(spool, ((pair.key, digest(encode(pair))) for pair in pairs))


def _by_age(catalog: Catalog, error: Error) -> Verdict:
    """Without the cluster, only a recent file shows that the backup is up to date."""
    generation, revision = latest = latest_point(catalog.generations)
    end = show_time(generation.extent.end)
    times = [file.time for file in generation.changes if file.last == revision and not file.late]
    if any(abs(time.time() - each) <= HOLE_SECONDS for each in times):
        return Verdict("cluster", SKIPPED, error.message)
    return Verdict(
        "cluster",
        FAILED,
        f"the backup ends at {latest}, and has had no file since {end}."
        f" Is `backup run` running? The cluster cannot be asked: {error.message}. To check"
        f" only the files, add --generation {generation.name}",
    )


def _check_files(catalog: Catalog, reporter: Reporter) -> tuple[list[Generation], list[Verdict]]:
    """Return the generations without their bad files, and the verdicts.

    A generation with bad files is replaced by a new one, so in earlier ones they are a warning.
    """
    usable, verdicts = [], []
    keys = catalog.destination.keys
    for listed in catalog.generations:
        # `_check_encryption` reports the files whose key is missing.
        locked = {f.name for f in listed.files if not keys.opens(f.key)}
        damaged, named = _read_files(catalog.destination, listed.without(locked), reporter)
        generation = listed
        if damaged:
            # Leave out the files that have been deleted since the listing, as retention does.
            now = Generation.read(catalog.destination, listed.name)
            generation = listed.without(damaged.keys() - {f.name for f in now.files})
        files = {file.name for file in generation.files}
        if not files:
            continue
        result = FAILED if listed is catalog.generations[-1] else WARNING
        verdicts += [Verdict("files", result, damaged[name]) for name in damaged if name in files]
        verdicts += [
            Verdict("files", result, each) for each in _missing(catalog, generation, named)
        ]
        usable.append(generation.without(damaged.keys() | locked))
    if not verdicts:
        count = sum(len(each.files) for each in usable)
        which = f"all {count}" if usable == catalog.generations else f"the {count} that were read"
        verdicts = [Verdict("files", OK, f"{which} match their checksums, and none is missing")]
    return usable, verdicts


def _read_files(
    destination: Destination, generation: Generation, reporter: Reporter
) -> tuple[dict[str, str], set[str]]:
    """Return the problem of each file that cannot be read, and the snapshots that are named."""
    damaged: dict[str, str] = {}
    named: set[str] = set()

    def check(destination: Destination, file: File) -> BadBackupFile | None:
        try:
            contents = read_changes(destination, file)
        except BadBackupFile as error:
            return error
        named.add(contents.snapshot)
        return None

    for _, error in fetch_all(destination, generation.changes, check, reporter):
        if error:
            damaged[error.name] = str(error)
    for file in generation.snapshots:
        try:
            fetch_snapshot(destination, file, None)
        except BadBackupFile as error:
            damaged[error.name] = str(error)
    return damaged, named


def _missing(catalog: Catalog, generation: Generation, named: set[str]) -> Iterator[str]:
    for name in generation.missing_snapshots(named):
        yield f"{name} is missing"
    reached = generation.extent.first
    for file in generation.changes:
        if file.after > reached:
            yield catalog.describe_gap(generation, reached)
        reached = max(reached, file.last)


def _restore(
    catalog: Catalog, point: Point, spool: IO[bytes], reporter: Reporter
) -> tuple[LiveKeys, Restored]:
    """Create a member's data directory as an operator would, check it, and read its keys."""
    with scratch_directory() as directory:
        path, data_dir = os.path.join(directory, "snapshot.db"), os.path.join(directory, "data")
        result = write_snapshot(catalog, point, path, bump=0, old_auth=True, reporter=reporter)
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
        directories = Directories.under(data_dir, "")
        for verdict in verify_member(directories):
            if not verdict.intact:
                raise BackupError(f"a member would not start on {point}: {verdict.detail}")
        with read_file(os.path.join(directories.backend, GENERATION, "data.mdb")) as database:
            rows = (
                (position, event_of(position, row).key, message_of(position, row))
                for position, row in database.rows(KEY)
            )
            keys = summarize(spool, rows, digest)
    return keys, result


def _replay_to_snapshot(
    catalog: Catalog, generation: Generation, spool: IO[bytes], reporter: Reporter
) -> Verdict:
    newest = generation.snapshots[-1]
    earlier = generation.without([f.name for f in generation.snapshots if f.last == newest.last])
    if earlier.plan(newest.last) is None:
        return Verdict("replay", SKIPPED, "there are no changes between two snapshots to replay")
    sides = []
    for source in (earlier, generation):
        with open_history(catalog, Point(source, newest.last), reporter) as history:
            sides.append(summarize(spool, history.rows(), digest))
    return _compare("replay", sides[0], sides[1], f"the snapshot at revision {newest.last}")


def _compare(part: str, restored: LiveKeys, expected: LiveKeys, reference: str) -> Verdict:
    if difference := describe_difference(restored, expected, reference):
        return Verdict(part, FAILED, difference)
    return Verdict(part, OK, f"all {_count(expected)} keys equal {reference}")


def _count(keys: LiveKeys) -> int:
    return sum(1 for _ in keys)
