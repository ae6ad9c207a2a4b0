"""The names and contents of a backup's files.

    GENERATION/snapshots/TIME_REVISION_AUTH_CHECKSUM.db.zst     a snapshot in etcd's format
    GENERATION/changes/TIME_AFTER-LAST_CHECKSUM.zst             a `Changes` in MessagePack

GENERATION is TIME_CLUSTERID_EPOCH. AUTH is the auth revision, as in `auth7`, or `open7` if
authentication is disabled. Times are UTC. CHECKSUM is the start of the SHA-256 of the compressed
file. A change file holds the revisions (AFTER, LAST], all committed before its TIME.

An encrypted file's name ends in `.zst.KEY.age` instead, where KEY is the name of its key (see
`esker.encryption`), and its CHECKSUM covers the encrypted bytes.
"""

from __future__ import annotations

import hashlib
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from io import BytesIO
from itertools import islice
from typing import IO, Any, NamedTuple

import msgspec
import zstandard

from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile, MissingKey
from esker.encryption import NAME, NO_KEYS, EncryptionError, Keys, chunks_of

FORMAT = 1
SNAPSHOTS, CHANGES = "snapshots", "changes"
_CHECKSUM_DIGITS = 16

_TIME = r"\d{8}T\d{6}\.\d{3}Z"
_GENERATION = re.compile(rf"{_TIME}_([0-9a-f]+)_[0-9a-f]{{4,}}")
_NAME = re.compile(
    rf"{_GENERATION.pattern}/(?:{SNAPSHOTS}|{CHANGES})/(?P<time>{_TIME})"
    rf"_(?:(?P<after>\d+)-)?(?P<last>\d+)(?P<late>_late)?(?:_(?P<access>auth|open)(?P<auth>\d+))?"
    rf"_[0-9a-f]{{{_CHECKSUM_DIGITS}}}(\.db)?\.zst(?:\.(?P<key>{NAME})\.age)?"
)


class Auth(NamedTuple):
    """Identifies a state of the users and roles. Changes to them are not in a watch.

    Enabling authentication does not raise the auth revision, but disabling it does.
    """

    revision: int = 0
    enabled: bool = False

    @classmethod
    def stored_in(cls, rows: Iterable[tuple[bytes, bytes]]) -> Auth:
        """Read the rows of etcd's `auth` bucket."""
        found = dict(rows)
        return cls(
            int.from_bytes(found.get(b"authRevision", b"")), found.get(b"authEnabled") == b"\1"
        )

    def covers(self, other: Auth) -> bool:
        """Return whether this state includes every restriction that had been made by `other`."""
        return self.revision >= other.revision and self.enabled >= other.enabled


NO_USERS_YET = Auth(1)
"""The state of a cluster that has never had a user or a role."""
UNKNOWN_AUTH = Auth(2**63, enabled=True)
"""Authentication is enabled, and anything may have changed. No snapshot covers this state."""


class Change(msgspec.Struct, array_like=True, gc=False):
    """A put, whose `message` is the serialized mvccpb.KeyValue, or a delete, which has none."""

    revision: int
    key: bytes
    lease: int = 0
    message: bytes = b""


class Changes(msgspec.Struct, kw_only=True):
    """The contents of a change file.

    - `after`, `last`: the revisions covered, (after, last]. Equal if the cluster was idle.
    - `changes`: in the order of the watch.
    - `ttls`: the granted TTLs, in seconds, of leases that have got a key in this file or an earlier
      one; 0 if the lease had ended. `more_ttls`: others are still to be looked up.
    - `auth`: the state after these changes. Unless `auth_confirmed`, it is only the last known one.
    - `auth_since`: before this revision, authentication may have been enabled unobserved.
    - `quota`: the one set with `eskerctl quota SIZE`; 0 if there is none, and None if unknown.
    - `compacted`, `term`: the cluster's compaction revision and Raft term.
    - `anchor`: a digest of the changes of revision `last`, if known. It identifies the history.
    - `previous`, `snapshot`: the writer's previous change file and the newest snapshot, so that
      a missing file can be named.
    """

    format: int = FORMAT
    after: int
    last: int
    changes: list[Change] = []
    ttls: dict[int, int] = {}
    more_ttls: bool = False
    auth: Auth = Auth()
    auth_confirmed: bool = True
    auth_since: int = 0
    quota: int | None = None
    compacted: int = 0
    term: int = 0
    anchor: bytes | None = None
    previous: str = ""
    snapshot: str = ""


class File(NamedTuple):
    """What a file's name says. A snapshot's `after` equals its `last`.

    `time` is in Unix seconds. Unless the file is `late`, `last` was the cluster's revision at that
    time, or about a second before. Only a snapshot has `auth`. `key` is empty unless the file is
    encrypted.
    """

    after: int
    last: int
    time: float
    late: bool
    name: str
    auth: Auth = Auth()
    key: str = ""


def parse_name(name: str) -> File | None:
    """Return None for a file that does not belong to a backup."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    time, last = datetime.fromisoformat(found["time"]).timestamp(), int(found["last"])
    auth = Auth(int(found["auth"] or 0), found["access"] == "auth")
    after, key = int(found["after"] or last), found["key"] or ""
    return File(after, last, time, bool(found["late"]), name, auth, key)


def list_files(
    destination: Destination, generation: str, kind: str, since: float = 0
) -> Iterator[File]:
    """Yield a generation's SNAPSHOTS or CHANGES from the time `since` on, in any order."""
    folder = f"{generation}/{kind}"
    names = destination.names(folder, f"{folder}/{_stamp(since)}" if since else "")
    return filter(None, map(parse_name, names))


def list_generations(destination: Destination) -> list[str]:
    """Return the names of the generations, oldest first."""
    return sorted(filter(_GENERATION.fullmatch, destination.folders()))


def new_generation(cluster_id: int, now: float, epoch: int = 0) -> str:
    return f"{_stamp(now)}_{cluster_id:x}_{epoch:04x}"


def start_of(generation: str) -> float:
    return datetime.fromisoformat(generation.partition("_")[0]).timestamp()


def cluster_of(generation: str) -> int:
    return int(generation.split("_")[1], 16)


class Epoch(NamedTuple):
    """Numbers count up within a destination. Two clusters that share one can have the same."""

    number: int
    cluster_id: int


def epoch_of(generation: str) -> Epoch:
    return Epoch(int(generation.split("_")[2], 16), cluster_of(generation))


def pack_changes(
    generation: str, changes: Changes, now: float, *, late: bool, keys: Keys = NO_KEYS
) -> tuple[str, bytes]:
    """Return the name and contents of a change file."""
    data = keys.encrypt(zstandard.compress(msgspec.msgpack.encode(changes)))
    covers = f"{changes.after}-{changes.last}{'_late' if late else ''}"
    name = f"{_stamp(now)}_{covers}_{_checksum(BytesIO(data))}{_suffix(keys)}"
    return f"{generation}/{CHANGES}/{name}", data


def read_changes(destination: Destination, file: File) -> Changes:
    """Raises as `fetch_changes` and `unpack_changes` do."""
    return unpack_changes(file, fetch_changes(destination, file))


def fetch_changes(destination: Destination, file: File) -> bytes:
    """Download, verify and decrypt a change file, for `unpack_changes`.

    Raises BadBackupFile and MissingKey.
    """
    stored, data = BytesIO(), BytesIO()
    with _decoding(file):
        _fetch(destination, file, stored)
        if not file.key:
            return stored.getvalue()
        destination.keys.decrypt(stored, data.write, file.name)
    return data.getvalue()


def unpack_changes(file: File, data: bytes) -> Changes:
    """Raises BadBackupFile if the file was renamed, and BackupError if its format is newer."""
    with _decoding(file):
        changes = msgspec.msgpack.decode(zstandard.decompress(data), type=Changes)
    if changes.format > FORMAT:
        raise BackupError(f"{file.name} was written by a newer release: upgrade eskerctl")
    if (changes.after, changes.last) != (file.after, file.last):
        raise BadBackupFile(file.name, "has other revisions than its name says")
    return changes


def store_snapshot(
    destination: Destination,
    generation: str,
    source: IO[bytes],
    revision: int,
    now: float,
    *,
    auth: Auth,
) -> File:
    with tempfile.TemporaryFile() as packed:
        source.seek(0)
        destination.keys.pack(chunks_of(source), packed)
        state = f"{revision}_{'auth' if auth.enabled else 'open'}{auth.revision}"
        name = f"{generation}/{SNAPSHOTS}/{_stamp(now)}_{state}_{_checksum(packed)}.db"
        name += _suffix(destination.keys)
        packed.seek(0)
        destination.write(name, packed)
    stored = parse_name(name)
    assert stored is not None, name
    return stored


def fetch_snapshot(destination: Destination, file: File, target: IO[bytes] | None) -> None:
    """Download and verify a snapshot, and unpack it into `target`.

    Raises BadBackupFile and MissingKey.
    """
    with tempfile.TemporaryFile() as packed, _decoding(file):
        _fetch(destination, file, packed)
        if target is not None and file.key:
            destination.keys.unpack(packed, target, file.name)
        elif target is not None:
            zstandard.ZstdDecompressor().copy_stream(packed, target)
            target.flush()


def require_keys(destination: Destination, files: Iterable[File]) -> None:
    """Raise MissingKey unless the destination's keys open all these files."""
    url, keys = destination.url, destination.keys
    if missing := sorted({file.key for file in files if not keys.opens(file.key)}):
        problem = f"{url} has files that are encrypted with the key {missing[0]}..."
        if not keys.names:
            raise MissingKey(f"{problem} Give its private key in --key-file")
        raise MissingKey(
            f"{problem}, but {keys.path} has only {'..., '.join(keys.names)}... If you have"
            " replaced the key, keep the old one in that file, below the new one"
        )


def delete_files(destination: Destination, files: Iterable[File]) -> None:
    names = (file.name for file in files)
    while batch := list(islice(names, 1000)):
        destination.delete(batch)


def _fetch(destination: Destination, file: File, target: IO[bytes]) -> None:
    """Leaves `target` at its start."""
    require_keys(destination, [file])
    destination.read(file.name, target)
    if f"_{_checksum(target)}." not in file.name:
        raise BadBackupFile(file.name, "is truncated or altered")
    target.seek(0)


@contextmanager
def _decoding(file: File) -> Iterator[None]:
    try:
        yield
    except (EncryptionError, zstandard.ZstdError, msgspec.DecodeError) as error:
        raise BadBackupFile(file.name, f"cannot be decoded: {error}") from error


def _suffix(keys: Keys) -> str:
    return f".zst.{keys.current}.age" if keys else ".zst"


def _checksum(file: Any) -> str:
    file.seek(0)
    return hashlib.file_digest(file, "sha256").hexdigest()[:_CHECKSUM_DIGITS]


def _stamp(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%S.%f}"[:-3] + "Z"
