"""`snapshot save|status|verify|restore|convert` and `hashkv`: backups and migration.

A snapshot is in etcd's format: a bbolt file followed by its SHA-256 digest. Every command that
reads a file also accepts LMDB's format, which a member's own database has.
"""

from __future__ import annotations

import hashlib
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from typing import IO, Any, NamedTuple

import click
import google_crc32c

from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes, is_bbolt
from esker.ctl.client import CallError, Client, Unreachable, b64, is_retryable
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    IO_ERROR,
    Command,
    Group,
    fail,
    new_client,
    single_arg,
)
from esker.ctl.output import emit
from esker.ctl.progress import counting
from esker.node.runtime.sizes import human_bytes
from esker.node.storage.truncation import (
    DIGEST_BYTES,
    PAGE_BYTES,
    TruncatedFile,
    check_complete,
    digests,
)

PROBE_SECONDS = 3.0
"""How long a member has to answer a health check, unless --command-timeout is given."""

_ROW_KEY = struct.Struct(">qcq")


@click.group("snapshot", cls=Group)
def snapshot() -> None:
    """Save, inspect, verify, restore and convert snapshots."""


# save


@snapshot.command("save")
@ARGS
def save(args: Sequence[str]) -> None:
    """Save a member's data to a file: snapshot save <filename>.

    With several endpoints, the first healthy member is used.
    """
    path = single_arg(args, "snapshot save expects one argument")
    client = new_client(no_deadline=True)
    endpoint = choose_endpoint(client)
    try:
        with atomic_write(path) as part:
            download(client, endpoint, part)
    except OSError as error:
        fail(f"could not write {path}.part ({error.strerror})", IO_ERROR)
    click.echo(f"Snapshot saved at {path}")


def choose_endpoint(client: Client) -> str:
    """Return the only endpoint, or the first one that is up to date and has no CORRUPT alarm.

    A backup matters most when there is no such member, so in that case warn and return the one
    with the highest revision, preferably not a corrupt one. Raises CallError if none responds.
    """
    endpoints = client.settings.endpoints
    if len(endpoints) == 1:
        return endpoints[0]
    client = client.with_settings(command_seconds=client.settings.command_seconds or PROBE_SECONDS)
    ranks: dict[str, tuple[bool, int]] = {}
    unreachable: list[str] = []
    for endpoint in endpoints:
        try:
            found = client.call("maintenance/status", {}, endpoint)
            # Depending on the build, etcd puts one or two spaces between the words.
            alarm = [f"memberID:{found['header']['member_id']}", "alarm:CORRUPT"]
            intact = alarm not in map(str.split, found.get("errors", []))
            ranks[endpoint] = intact, int(found["header"]["revision"])
            if intact and int(found.get("leader", 0)):
                # A member that is cut off from the others would deliver old data without an error.
                client.call("kv/range", {"key": b64(b"health")}, endpoint)
                return endpoint
        except Unreachable as error:
            unreachable += error.reasons
        except CallError as error:
            if endpoint not in ranks and not is_retryable(error):
                raise  # Such as a wrong password, which every member would reject.
            unreachable.append(f"{endpoint}: {error}")
    if not ranks:
        raise Unreachable(unreachable)
    best = max(ranks, key=ranks.__getitem__)
    click.echo(
        f"Warning: no member is healthy. Using {best}, at revision {ranks[best][1]},"
        " which may lack recent writes.",
        err=True,
    )
    return best


def download(client: Client, endpoint: str | None, part: str) -> None:
    """Download a snapshot to `part`, fsync it and verify its digest.

    Without `endpoint`, the first reachable one is used. The client's `command_seconds` limits the
    wait for the first byte, which an esker member sends once it has prepared the whole file.
    """
    with open(part, "wb") as file:
        # The snapshot contains every password hash.
        os.fchmod(file.fileno(), 0o600)
        download_to(client, endpoint, file)
        os.fsync(file.fileno())


def download_to(client: Client, endpoint: str | None, file: IO[bytes]) -> None:
    """Like `download`, into an open file, which is only flushed."""
    digest, tail, size = hashlib.sha256(), b"", 0
    timeout = client.settings.command_seconds
    with (
        counting("snapshot", in_bytes=True) as progress,
        client.open("maintenance/snapshot", [{}], endpoint, timeout) as call,
    ):
        for message in call.protobuf_messages():
            blob = message.blob
            file.write(blob)
            size += len(blob)
            tail += blob
            digest.update(tail[:-DIGEST_BYTES])
            tail = tail[-DIGEST_BYTES:]
            progress.advance(len(blob), remaining=message.remaining_bytes)
    file.flush()
    if size % PAGE_BYTES != DIGEST_BYTES:
        fail(f"sha256 checksum not found [bytes: {size}]: the stream was truncated")
    if digest.digest() != tail:
        fail("the snapshot does not match its checksum: it was corrupted in transit")


@contextmanager
def atomic_write(path: str) -> Iterator[str]:
    """Yield a temporary path, which is renamed to `path` on success and deleted on error."""
    part = f"{path}.part"
    try:
        yield part
        os.replace(part, path)
        _sync_directory(os.path.dirname(path) or ".")
    finally:
        if os.path.exists(part):
            os.unlink(part)


def _sync_directory(path: str) -> None:
    """Fsync a directory, so that a rename in it survives a crash."""
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


# status


class Contents(NamedTuple):
    """A summary of a snapshot file.

    `hash` covers the names, keys and values of all tables: CRC-32 for an esker file, CRC-32C for
    an etcd file. `keys` is the total number of rows.
    """

    hash: int
    revision: int
    keys: int
    size: int


@snapshot.command("status")
@ARGS
def status(args: Sequence[str]) -> None:
    """Show a snapshot's hash, revision, row count and size: snapshot status <filename>."""
    path = single_arg(args, "snapshot status expects one argument")
    _require_complete(path)
    check_digest(path, required=False)
    found = read_etcd_contents(path) if is_etcd_file(path) else read_contents(path)
    row = (f"{found.hash:x}", str(found.revision), str(found.keys), human_bytes(found.size))
    emit(
        simple=[", ".join(row)],
        json=lambda: {
            "hash": found.hash,
            "revision": found.revision,
            "totalKey": found.keys,
            "totalSize": found.size,
        },
        fields=[
            ("Hash", found.hash),
            ("Revision", found.revision),
            ("Keys", found.keys),
            ("Size", found.size),
        ],
        table=(("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"), [row]),
    )


def _require_complete(path: str) -> None:
    hint = "For a continuous backup, `eskerctl backup restore DESTINATION FILE` writes a snapshot"
    if os.path.isdir(path):
        fail(f"{path} is a directory, not a snapshot. {hint}")
    if path.endswith(".db.zst"):
        fail(f"{path} is compressed. {hint}")
    try:
        check_complete(path)
    except TruncatedFile as error:
        fail(str(error))
    except OSError as error:
        fail(f"stat {path}: {(error.strerror or str(error)).lower()}")


def check_digest(path: str, *, required: bool) -> None:
    """Verify the file's trailing digest. A missing digest is an error only if `required`."""
    try:
        found = digests(path)
    except OSError as error:
        fail(f"stat {path}: {(error.strerror or str(error)).lower()}")
    if found is None:
        if required:
            fail("snapshot missing hash but --skip-hash-check=false")
    elif found[0] != found[1]:
        if is_etcd_file(path):
            _check_pages(path)
        fail(f"{path} is damaged: expected sha256 {found[0].hex()}, got {found[1].hex()}")


def _check_pages(path: str) -> None:
    """Fail with the page number if an etcd file has a visibly corrupt page."""
    from esker.node.storage.etcd_files.convert import ConversionError, check_etcd_file

    try:
        check_etcd_file(path)
    except ConversionError as error:
        fail(str(error))


def read_contents(path: str) -> Contents:
    """Read and summarize all tables of an esker snapshot."""
    # Imported lazily: most commands need none of the server's storage code.
    from esker.mvcc.errors import MvccError
    from esker.mvcc.lmdb.files import read_file

    crc, keys, revision = 0, 0, 0
    try:
        with read_file(path) as file:
            for table in file.tables:
                crc = zlib.crc32(table.encode(), crc)
                for key, value in file.rows(table):
                    crc = zlib.crc32(value, zlib.crc32(key, crc))
                    keys += 1
                    if table == "key":
                        revision = _ROW_KEY.unpack_from(key)[0]
    except MvccError as error:
        fail(str(error))
    return Contents(crc, revision, keys, os.path.getsize(path))


def is_etcd_file(path: str) -> bool:
    """Return whether a file is an etcd database or snapshot."""
    with open(path, "rb") as file:
        return is_bbolt(file.read(PAGE_BYTES))


def read_etcd_contents(path: str) -> Contents:
    """Read all buckets of an etcd file and return the same summary as etcdctl 3.5."""
    keys, revision = 0, 0

    def chunks() -> Iterator[bytes]:
        nonlocal keys, revision
        for name in opened.buckets:
            yield name
            for leaf in opened.leaves(name):
                yield from (text for row in leaf.rows for text in row)
                keys += len(leaf.rows)
                if name == b"key":
                    revision = _ROW_KEY.unpack_from(leaf.rows[-1][0])[0]

    with open(path, "rb", buffering=0) as file:
        try:
            opened = BboltFile(FileBytes(file))
            crc = reduce(google_crc32c.extend, chunks(), 0)
        except (DamagedFile, struct.error) as error:
            fail(f"{path} is damaged: {error}")
        return Contents(crc, revision, keys, opened.page_size * opened.page_count)


# hashkv


@click.command("hashkv", cls=Command)
@ARGS
@click.option("--rev", default=0, help="hash the history up to this revision (default: latest)")
def hashkv(args: Sequence[str], rev: int) -> None:
    """Show what `endpoint hashkv` would for a snapshot or a database: hashkv <filename>."""
    path = single_arg(args, "hashkv expects one argument")
    # Imported lazily: most commands need none of the server's storage code.
    from esker.mvcc.errors import MvccError
    from esker.node.storage.etcd_files.convert import ConversionError
    from esker.node.storage.file_hash import hash_file

    _require_complete(path)
    check_digest(path, required=False)
    try:
        row = hash_file(path, rev)[:3]
    except (MvccError, ConversionError, OSError) as error:
        fail(str(error))
    emit(
        simple=[", ".join(map(str, row))],
        json=lambda: dict(zip(("hash", "hashRevision", "compactRevision"), row, strict=True)),
        fields=zip(("Hash", "Hash revision", "Compact revision"), row, strict=True),
        table=(("HASH", "HASH REVISION", "COMPACT REVISION"), [row]),
    )


# verify


@snapshot.command("verify")
@ARGS
@click.option("--wal-dir", default="", help="the member's --wal-dir, if it has one")
def verify(args: Sequence[str], wal_dir: str) -> None:
    """Check a backup or a stopped member completely: snapshot verify <filename or data directory>.

    Says which parts are intact, and exits with status 1 unless all are. Changes nothing.
    """
    path = single_arg(args, "snapshot verify expects one argument")
    # Imported lazily: most commands need none of the server's storage code.
    from esker.mvcc.errors import NewerFormat
    from esker.node.storage.bootstrap import ETCD_DATABASE, Directories
    from esker.node.storage.verification import verify_backup, verify_member
    from esker.raft.wal.replay import NewerWal

    directories = Directories.under(path, wal_dir)
    try:
        if not os.path.isdir(path):
            _require_complete(path)
            verdicts = verify_backup(path)
        elif os.path.exists(etcd := os.path.join(directories.snap, ETCD_DATABASE)):
            fail(f"{path} belongs to etcd. Stop etcd and verify the file {etcd}")
        elif not any(map(os.path.exists, directories)):
            fail(f"{path} is not the data directory of a member")
        else:
            verdicts = verify_member(directories)
    except BlockingIOError:
        fail(f"{path} is in use. Stop the member, or verify a backup from `snapshot save`")
    except (NewerFormat, NewerWal, OSError) as error:
        fail(str(error))
    rows = [(each.part, "ok" if each.intact else "FAILED", each.detail) for each in verdicts]
    emit(
        simple=[f"{part}: {result}: {detail}" for part, result, detail in rows],
        json=lambda: [each._asdict() for each in verdicts],
        fields=[(each.part, each.intact) for each in verdicts],
        table=(("PART", "RESULT", "DETAIL"), rows),
    )
    if not all(each.intact for each in verdicts):
        if any(each.part == "database" and each.intact for each in verdicts):
            fail("`snapshot restore --skip-hash-check` can still save the database named above")
        fail("the database cannot be used; recover from another member or another backup")


# restore


@snapshot.command("restore")
@ARGS
@click.option("--name", default="default", help="name of the member")
@click.option("--data-dir", default="", help="data directory to create (<name>.esker)")
@click.option("--wal-dir", default="", help="WAL directory")
@click.option("--initial-cluster", default="default=http://localhost:2380", help="name=url,...")
@click.option("--initial-cluster-token", default="etcd-cluster", help="token of the new cluster")
@click.option(
    "--initial-advertise-peer-urls", default="http://localhost:2380", help="this member's peer URLs"
)
@click.option("--skip-hash-check", is_flag=True, help="accept a file without a checksum")
@click.option("--bump-revision", type=click.IntRange(0), default=0, help="increase the revision")
@click.option(
    "--mark-compacted", is_flag=True, help="compact all old revisions (required by --bump-revision)"
)
@click.option("--initial-memory-map-size", type=int, expose_value=False, hidden=True)
def restore(
    *,
    args: Sequence[str],
    data_dir: str,
    skip_hash_check: bool,
    mark_compacted: bool,
    **flags: Any,
) -> None:
    """Create the data directory for one member of a new cluster: snapshot restore <filename>.

    Run it once per member, with the same file, --initial-cluster and --initial-cluster-token. The
    file is a snapshot of esker or etcd, member/snap/db from a stopped etcd, or data.mdb from a
    stopped member. The last two end without a SHA-256 digest, so they need --skip-hash-check.
    """
    path = single_arg(args, "snapshot restore expects one argument")
    if mark_compacted != (flags["bump_revision"] > 0):
        fail("--mark-compacted required if --revision-bump > 0", BAD_ARGUMENTS)
    # Imported lazily: most commands need none of the server's storage code.
    from esker.node.storage.bootstrap import BUILDING
    from esker.node.storage.restore import (
        RestoreError,
        needs_revision_bump,
        restore_snapshot,
    )

    data_dir = data_dir or f"{flags['name']}.esker"
    if os.path.exists(data_dir) and not {BUILDING}.issuperset(os.listdir(data_dir)):
        fail(f'data-dir "{data_dir}" not empty or could not be read')
    _require_complete(path)
    if not skip_hash_check:
        check_digest(path, required=True)
    try:
        with counting("restore", in_bytes=True) as progress:
            restore_snapshot(path, data_dir=data_dir, advance=progress.advance, **flags)
    except (RestoreError, OSError) as error:
        fail(str(error))
    click.echo(f"Restored {path} to {data_dir}")
    if needs_revision_bump(data_dir):
        click.echo(
            "Warning: this is Kubernetes data. If the cluster was written to after the snapshot,"
            " controllers will keep stale caches. In that case, restore every member again with"
            " `--bump-revision 1000000000 --mark-compacted`.",
            err=True,
        )


# convert


@snapshot.command("convert")
@ARGS
def convert(args: Sequence[str]) -> None:
    """Convert a database to etcd's format: snapshot convert <filename> <new filename>.

    The file is data.mdb from a stopped member.
    """
    if len(args) != 2:
        fail("snapshot convert expects two arguments: a snapshot and a new file", BAD_ARGUMENTS)
    # Imported lazily: most commands need none of the server's storage code.
    from esker.node.storage.etcd_files.convert import ConversionError, append_digest, to_etcd

    path, target = args
    _require_complete(path)
    check_digest(path, required=False)
    if is_etcd_file(path):
        fail(f"{path} is already in etcd's format, which both esker and etcd restore as it is")
    try:
        with atomic_write(target) as part:
            with counting("convert", in_bytes=True) as progress:
                to_etcd(path, part, progress.advance)
            append_digest(part)
    except (ConversionError, OSError) as error:
        fail(str(error))
    click.echo(f"Converted {path} to {target}, an etcd snapshot")
