"""`snapshot save|status|verify|restore|convert` and `hashkv`."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import click

from esker.analyzer.truncation import has_digest
from esker.ctl.key_file import KEY_FILE, PLAIN, in_the_clear
from esker.ctl.options import BAD_ARGUMENTS, IO_ERROR, fail, new_client, takes
from esker.ctl.output import emit
from esker.ctl.parsing import Command, Group
from esker.ctl.progress import TERMINAL
from esker.encryption import NO_KEYS, Keys
from esker.mvcc.errors import MvccError, NewerFormat
from esker.node.files.bootstrap import LEFT_BY_RESTORES, Directories
from esker.node.files.etcd_files.convert import (
    ConversionError,
    is_etcd_file,
    to_etcd,
)
from esker.node.files.etcd_files.directory import DATABASE
from esker.node.files.ownership import inherit_owner
from esker.node.files.restore import (
    BUMP_MAX,
    SAFE_BUMP,
    RestoreError,
    restore_snapshot,
    revision_by_clock,
)
from esker.node.files.verification import verify_backup, verify_member
from esker.objects.units import human_bytes
from esker.raft.wal.replay import NewerWal
from esker.snapshots.download import choose_endpoint, download
from esker.snapshots.file_hash import hash_file
from esker.snapshots.files import (
    atomic_write,
    check_digest,
    encrypting,
    require_complete,
    summarize,
)


@click.group("snapshot", cls=Group)
def snapshot() -> None:
    """Save, inspect, verify, restore and convert snapshots."""


@snapshot.command("save")
@takes("path", error="snapshot save expects one argument")
@KEY_FILE
@PLAIN
def save(path: str, keys: Keys, plain: bool) -> None:
    """Save a member's data to a file: snapshot save <filename>.

    With several endpoints, the first healthy follower is used, or else the leader. With --key-file,
    the file is compressed and encrypted.
    """
    client, keys = new_client(no_deadline=True), NO_KEYS if plain else keys
    endpoint = choose_endpoint(client, TERMINAL)
    try:
        with atomic_write(path) as part:
            download(client.at(endpoint), part, TERMINAL, keys)
    except OSError as error:
        fail(f"could not write {path}.part ({error.strerror})", IO_ERROR)
    click.echo(f"Snapshot saved at {path}")
    if keys:
        click.echo(f"It is encrypted with the key {keys.current}...", err=True)


@snapshot.command("status")
@takes("path", error="snapshot status expects one argument")
@KEY_FILE
def status(path: str, keys: Keys) -> None:
    """Show a snapshot's hash, revision, key count and size: snapshot status <filename>."""
    found = summarize(in_the_clear(path, keys))
    size = human_bytes(found.size)
    row = (f"{found.hash:x}", str(found.revision), str(found.keys), size, found.version)
    emit(
        simple=[", ".join(row)],
        json=lambda: dict(
            zip(("hash", "revision", "totalKey", "totalSize", "version"), found, strict=True)
        ),
        fields=zip(("Hash", "Revision", "Keys", "Size", "Version"), found, strict=True),
        table=(("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"), [row]),
    )


@click.command("hashkv", cls=Command)
@takes("path", error="hashkv expects one argument")
@click.option("--rev", default=0, help="hash the history up to this revision (default: latest)")
@KEY_FILE
def hashkv(path: str, rev: int, keys: Keys) -> None:
    """Show what `endpoint hashkv` would for a snapshot or a database: hashkv <filename>."""
    path = in_the_clear(path, keys)
    require_complete(path)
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


@snapshot.command("verify")
@takes("path", error="snapshot verify expects one argument")
@click.option("--wal-dir", default="", help="the member's --wal-dir, if it has one")
@KEY_FILE
def verify(path: str, wal_dir: str, keys: Keys) -> None:
    """Check a backup or a stopped member completely: snapshot verify <filename or data directory>.

    Says which parts are intact, and exits with status 1 unless all are. Changes nothing.
    """
    path = in_the_clear(path, keys)
    directories = Directories.under(path, wal_dir)
    try:
        if not os.path.isdir(path):
            require_complete(path)
            verdicts = verify_backup(path)
        elif os.path.isfile(etcd := os.path.join(directories.snap, DATABASE)):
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


@snapshot.command("restore")
@takes("path", error="snapshot restore expects one argument")
@click.option("--name", default="default", help="name of the member")
@click.option("--data-dir", default="", help="data directory to create (<name>.esker)")
@click.option("--wal-dir", default="", help="WAL directory")
@click.option("--initial-cluster", default="default=http://localhost:2380", help="name=url,...")
@click.option("--initial-cluster-token", default="etcd-cluster", help="token of the new cluster")
@click.option(
    "--initial-advertise-peer-urls", default="http://localhost:2380", help="this member's peer URLs"
)
@click.option("--skip-hash-check", is_flag=True, help="accept a file without a checksum")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, BUMP_MAX),
    help="raise the revision and compact all history, so that clients reload; 0 keeps both"
    " [beyond any that the cluster can have reached]",
)
@click.option("--mark-compacted", is_flag=True, help="implied by a bump")
@click.option("--initial-memory-map-size", type=int, expose_value=False, hidden=True)
@KEY_FILE
def restore(
    *,
    path: str,
    keys: Keys,
    data_dir: str,
    skip_hash_check: bool,
    bump_revision: int | None,
    mark_compacted: bool,
    **flags: Any,
) -> None:
    """Create the data directory for one member of a new cluster: snapshot restore <filename>.

    Run it once per member, with the same file, --initial-cluster and --initial-cluster-token. The
    file is a snapshot of esker or etcd, member/snap/db from a stopped etcd, or data.mdb from a
    stopped member. The last two end without a SHA-256 digest, so they need --skip-hash-check.
    """
    if mark_compacted and bump_revision == 0:
        fail("--mark-compacted needs a --bump-revision above 0", BAD_ARGUMENTS)
    flags["bump_revision"] = SAFE_BUMP if bump_revision is None else bump_revision
    names = {entry.partition("=")[0] for entry in flags["initial_cluster"].split(",")}
    if bump_revision is None:
        flags["clock_revision"] = revision_by_clock() if len(names) == 1 else None
    data_dir = data_dir or f"{flags['name']}.esker"
    if os.path.exists(data_dir) and not LEFT_BY_RESTORES.issuperset(os.listdir(data_dir)):
        fail(f'data-dir "{data_dir}" not empty. Move it away, or choose another --data-dir')
    plain = in_the_clear(path, keys)
    require_complete(plain)
    if not skip_hash_check:
        flags["digest_of"] = check = partial(check_digest, required=True)
        if not has_digest(plain):
            check(plain)  # Fail before the work, not after it.
    try:
        owner = inherit_owner(data_dir, flags["wal_dir"])
        with owner, TERMINAL.counting("restore", in_bytes=True) as progress:
            revision = restore_snapshot(plain, data_dir=data_dir, advance=progress.advance, **flags)
    except (RestoreError, OSError) as error:
        fail(str(error))
    click.echo(f"Restored {path} to {data_dir}")
    if bump_revision is None and len(names) > 1:
        TERMINAL.note("Its revision is bumped when the members meet, and its history is compacted.")
    elif flags["bump_revision"]:
        TERMINAL.note(f"Its revision is bumped to {revision}, and its history is compacted.")


@snapshot.command("convert")
@takes("path", "target", error="snapshot convert expects two arguments: a snapshot and a new file")
@KEY_FILE
@PLAIN
def convert(path: str, target: str, keys: Keys, plain: bool) -> None:
    """Convert a database to etcd's format: snapshot convert <filename> <new filename>.

    The file is data.mdb from a stopped member. It lacks the last writes if that member crashed or
    was lagging. With --key-file, the new file is encrypted, so add --plain for etcd.
    """
    source = in_the_clear(path, keys)
    keys = NO_KEYS if plain else keys
    require_complete(source)
    if os.path.exists(target) and os.path.samefile(path, target):
        fail(f"{target} is the file to convert: name a new one", BAD_ARGUMENTS)
    check_digest(source, required=False)
    if is_etcd_file(source) and source != path:
        fail(f"{path} only needs decrypting: `age -d -i KEY_FILE | zstd -d` does that")
    if is_etcd_file(source):
        fail(f"{path} is already in etcd's format, which both esker and etcd restore as it is")
    try:
        with (
            atomic_write(target) as part,
            encrypting(part, keys) as converted,
            TERMINAL.counting("convert", in_bytes=True) as progress,
        ):
            to_etcd(source, converted, progress.advance)
    except (ConversionError, OSError) as error:
        fail(str(error))
    kind = "an encrypted snapshot, which etcd cannot read" if keys else "an etcd snapshot"
    click.echo(f"Converted {path} to {target}, {kind}")
    click.echo("It lacks the last writes if its member crashed or was lagging.", err=True)
