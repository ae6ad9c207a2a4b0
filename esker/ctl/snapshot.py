"""The commands `snapshot save|status|restore|convert`, for backups of a cluster, and for the way
from etcd to esker and back.

A snapshot file is the LMDB data file of a member, followed by its digest. The digest is the SHA-256
of the data file. The snapshots of etcd have a digest, too, but the file before it is in the format
of bbolt. All commands for files accept both.
"""

from __future__ import annotations

import hashlib
import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from typing import Any, NamedTuple

import click
import google_crc32c
import lmdb

from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes, is_bbolt
from esker.ctl.client import Client, unb64
from esker.ctl.options import BAD_ARGUMENTS, IO_ERROR, WORDS, Group, client, fail, only_word
from esker.ctl.output import emit
from esker.ctl.progress import counting
from esker.node.runtime.sizes import human_bytes

DIGEST_BYTES = 32
PAGE_BYTES = 512
"""The size of a data file is a multiple of this number. So if the remainder is DIGEST_BYTES, the
file ends with a digest.
"""

_ROW_KEY = struct.Struct(">qcq")


@click.group("snapshot", cls=Group)
def snapshot() -> None:
    """Save the data of a member to a file, inspect the file, or create a new member from it."""


# save


@snapshot.command("save")
@WORDS
def save(words: Sequence[str]) -> None:
    """Save a member's data to a file: snapshot save <filename>. Use exactly one endpoint."""
    path = only_word(words, "snapshot save expects one argument")
    caller = client(patient=True)
    if len(caller.settings.endpoints) != 1:
        fail("snapshot must be requested to one selected node, not multiple", BAD_ARGUMENTS)
    try:
        with _new_file(path) as part:
            download(caller, caller.settings.endpoints[0], part)
    except OSError as error:
        fail(f"could not write {path}.part ({error.strerror})", IO_ERROR)
    click.echo(f"Snapshot saved at {path}")


def download(caller: Client, endpoint: str | None, part: str) -> None:
    """Write a snapshot to the file `part`, sync the file to the disk, and check its digest. Without
    `endpoint`, the snapshot comes from the first endpoint that can be reached.
    """
    digest, tail, size = hashlib.sha256(), b"", 0
    with open(part, "wb") as file, counting("snapshot", in_bytes=True) as progress:
        # The snapshot has the hashes of all passwords.
        os.fchmod(file.fileno(), 0o600)
        for message in caller.stream("maintenance/snapshot", {}, endpoint):
            blob = unb64(message.get("blob", ""))
            file.write(blob)
            size += len(blob)
            tail += blob
            digest.update(tail[:-DIGEST_BYTES])
            tail = tail[-DIGEST_BYTES:]
            progress.advance(len(blob), remaining=int(message.get("remaining_bytes", 0)))
        file.flush()
        os.fsync(file.fileno())
    if size % PAGE_BYTES != DIGEST_BYTES:
        fail(f"sha256 checksum not found [bytes: {size}]: the stream was cut off")
    if digest.digest() != tail:
        fail("the snapshot does not match its checksum: it was damaged on the way")


@contextmanager
def _new_file(path: str) -> Iterator[str]:
    """Return the name of a temporary file, which the `with` block writes. After the block, the file
    is renamed to `path`. After an error, it is deleted.
    """
    part = f"{path}.part"
    try:
        yield part
        os.replace(part, path)
        _sync_directory(os.path.dirname(path) or ".")
    finally:
        if os.path.exists(part):
            os.unlink(part)


def _sync_directory(path: str) -> None:
    """Sync a directory to the disk, so that a renamed file keeps its new name after a crash."""
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


# status


class Contents(NamedTuple):
    """A summary of a snapshot file.

    `hash` is a checksum of the names, keys and values of all tables: the CRC-32 for a file of
    esker, and the CRC-32C for a file of etcd. `keys` is the number of their rows.
    """

    hash: int
    revision: int
    keys: int
    size: int


@snapshot.command("status")
@WORDS
def status(words: Sequence[str]) -> None:
    """Show hash, revision, number of rows and size of a file: snapshot status <filename>."""
    path = only_word(words, "snapshot status expects one argument")
    check_digest(path, required=False)
    found = read_etcd_contents(path) if is_of_etcd(path) else read_contents(path)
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


def check_digest(path: str, *, required: bool) -> None:
    """Check the digest at the end of a file. A file without a digest is accepted unless
    `required` is true.
    """
    try:
        size = os.path.getsize(path)
        with open(path, "rb") as file:
            if size % PAGE_BYTES != DIGEST_BYTES:
                if required:
                    fail("snapshot missing hash but --skip-hash-check=false")
                return
            digest, left = hashlib.sha256(), size - DIGEST_BYTES
            while left:
                piece = file.read(min(left, 1 << 20))
                digest.update(piece)
                left -= len(piece)
            expected = file.read()
    except OSError as error:
        fail(f"stat {path}: {(error.strerror or str(error)).lower()}")
    if digest.digest() != expected:
        if is_of_etcd(path):
            _check_pages(path)
        fail(f"{path} is damaged: expected sha256 {expected.hex()}, got {digest.hexdigest()}")


def _check_pages(path: str) -> None:
    """Fail with the number of the damaged page, if the damage can be seen in the pages of etcd's
    file.
    """
    from esker.node.storage.etcd_files.convert import ConversionError, check_etcd_file

    try:
        check_etcd_file(path)
    except ConversionError as error:
        fail(str(error))


def read_contents(path: str) -> Contents:
    """Read all tables of a snapshot file, and return their summary."""
    try:
        with lmdb.open(path, subdir=False, readonly=True, lock=False, max_dbs=32) as environment:
            return _contents(environment, os.path.getsize(path))
    except lmdb.Error as error:
        fail(f"{path} is not a snapshot of esker: {error}")


def is_of_etcd(path: str) -> bool:
    """Return whether a file is a database or a snapshot of etcd."""
    with open(path, "rb") as file:
        return is_bbolt(file.read(PAGE_BYTES))


def read_etcd_contents(path: str) -> Contents:
    """Read all buckets of etcd's file, and return the same summary as etcdctl 3.5."""
    keys, revision = 0, 0

    def texts() -> Iterator[bytes]:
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
            crc = reduce(google_crc32c.extend, texts(), 0)
        except (DamagedFile, struct.error) as error:
            fail(f"{path} is damaged: {error}")
        return Contents(crc, revision, keys, opened.page_size * opened.page_count)


def _contents(environment: lmdb.Environment, size: int) -> Contents:
    crc, keys, revision = 0, 0, 0
    with environment.begin() as txn:
        names = [bytes(name) for name in txn.cursor().iternext(keys=True, values=False)]
    tables = {name: environment.open_db(name, create=False) for name in names}
    with environment.begin() as txn:
        for name, table in tables.items():
            crc = zlib.crc32(name, crc)
            for key, value in txn.cursor(db=table):
                crc = zlib.crc32(value, zlib.crc32(key, crc))
                keys += 1
                if name == b"key":
                    revision = _ROW_KEY.unpack_from(key)[0]
    return Contents(crc, revision, keys, size)


# restore


@snapshot.command("restore")
@WORDS
@click.option("--name", default="default", help="name of the member")
@click.option("--data-dir", default="", help="directory to make (<name>.esker)")
@click.option("--wal-dir", default="", help="directory of its log")
@click.option("--initial-cluster", default="default=http://localhost:2380", help="name=url,...")
@click.option("--initial-cluster-token", default="etcd-cluster", help="token of the new cluster")
@click.option(
    "--initial-advertise-peer-urls", default="http://localhost:2380", help="this member's peer URLs"
)
@click.option("--skip-hash-check", is_flag=True, help="accept a file without a checksum")
@click.option("--bump-revision", type=click.IntRange(0), default=0, help="increase the revision")
@click.option(
    "--mark-compacted", is_flag=True, help="compact all old revisions (needed by --bump-revision)"
)
def restore(
    *,
    words: Sequence[str],
    data_dir: str,
    skip_hash_check: bool,
    mark_compacted: bool,
    **flags: Any,
) -> None:
    """Create the data directory of one member of a new cluster: snapshot restore <filename>.

    Run this command once for each member, with the same file, --initial-cluster and
    --initial-cluster-token. The file may be a snapshot of etcd, or the file member/snap/db of an
    etcd that was stopped. The latter has no checksum, so it needs --skip-hash-check.
    """
    path = only_word(words, "snapshot restore expects one argument")
    if mark_compacted != (flags["bump_revision"] > 0):
        fail("--mark-compacted required if --revision-bump > 0", BAD_ARGUMENTS)
    # This command writes the files that a server reads. So it needs the server's code for these
    # files, but no running server.
    from esker.node.storage.restore import BUILDING, RestoreError, restore_snapshot

    data_dir = data_dir or f"{flags['name']}.esker"
    if os.path.exists(data_dir) and not {BUILDING}.issuperset(os.listdir(data_dir)):
        fail(f'data-dir "{data_dir}" not empty or could not be read')
    if not skip_hash_check:
        check_digest(path, required=True)
    try:
        with counting("restore", in_bytes=True) as progress:
            restore_snapshot(path, data_dir=data_dir, advance=progress.advance, **flags)
    except (RestoreError, OSError) as error:
        fail(str(error))
    click.echo(f"Restored {path} to {data_dir}")


# convert


@snapshot.command("convert")
@WORDS
def convert(words: Sequence[str]) -> None:
    """Convert a snapshot of etcd to a snapshot of esker, or the other way round: snapshot convert
    <filename> <new filename>.

    Also accepts the file member/snap/db of an etcd that was stopped.
    """
    if len(words) != 2:
        fail("snapshot convert expects two arguments: a snapshot and a new file", BAD_ARGUMENTS)
    # These functions need the server's code for its files.
    from esker.node.storage.etcd_files.convert import (
        ConversionError,
        append_digest,
        to_esker,
        to_etcd,
    )

    path, target = words
    check_digest(path, required=False)
    translate, product = (to_esker, "esker") if is_of_etcd(path) else (to_etcd, "etcd")
    try:
        with _new_file(target) as part:
            with counting("convert", in_bytes=True) as progress:
                translate(path, part, progress.advance)
            append_digest(part)
    except (ConversionError, OSError) as error:
        fail(str(error))
    click.echo(f"Converted {path} to {target}, a snapshot of {product}")
