"""The names and contents of a backup's files.

    GENERATION/snapshots/TIME_REVISION_AUTH_CHECKSUM.db.zst     a snapshot in etcd's format
    GENERATION/changes/TIME_AFTER-LAST_CHECKSUM.zst             a `Changes` in MessagePack

GENERATION is TIME_CLUSTERID_EPOCH. AUTH is the auth revision, as in `auth7`, or `open7` if
authentication is disabled. Times are UTC. CHECKSUM is the start of the SHA-256 of the compressed
file. A change file holds the revisions (AFTER, LAST], all committed before its TIME.
"""

from __future__ import annotations

import hashlib
import re
import tempfile
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from io import BytesIO
from itertools import islice
from typing import IO, Any, NamedTuple

import msgspec
import zstandard

from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile

FORMAT = 1
SNAPSHOTS, CHANGES = "snapshots", "changes"
_CHECKSUM_DIGITS = 16

_TIME = r"\d{8}T\d{6}\.\d{3}Z"
_GENERATION = re.compile(rf"{_TIME}_([0-9a-f]+)_[0-9a-f]{{4,}}")
_NAME = re.compile(
    rf"{_GENERATION.pattern}/(?:{SNAPSHOTS}|{CHANGES})/(?P<time>{_TIME})"
    rf"_(?:(?P<after>\d+)-)?(?P<last>\d+)(?P<late>_late)?(?:_(?P<access>auth|open)(?P<auth>\d+))?"
    rf"_[0-9a-f]{{{_CHECKSUM_DIGITS}}}(\.db)?\.zst"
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
    time, or about a second before. Only a snapshot has `auth`.
    """

    after: int
    last: int
    time: float
    late: bool
    name: str
    auth: Auth = Auth()


def parse_name(name: str) -> File | None:
    """Return None for a file that does not belong to a backup."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    time, last = datetime.fromisoformat(found["time"]).timestamp(), int(found["last"])
    auth = Auth(int(found["auth"] or 0), found["access"] == "auth")
    return File(int(found["after"] or last), last, time, bool(found["late"]), name, auth)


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


def pack_changes(generation: str, changes: Changes, now: float, *, late: bool) -> tuple[str, bytes]:
    """Return the name and contents of a change file."""
    data = zstandard.compress(msgspec.msgpack.encode(changes))
    covers = f"{changes.after}-{changes.last}{'_late' if late else ''}"
    return f"{generation}/{CHANGES}/{_stamp(now)}_{covers}_{_checksum(BytesIO(data))}.zst", data


def fetch_changes(destination: Destination, file: File) -> bytes:
    """Download and verify a change file, for `unpack_changes`. Raises BadBackupFile."""
    data = BytesIO()
    _fetch(destination, file, data)
    return data.getvalue()


def unpack_changes(file: File, data: bytes) -> Changes:
    """Raises BadBackupFile if the file was renamed, and BackupError if its format is newer."""
    try:
        changes = msgspec.msgpack.decode(zstandard.decompress(data), type=Changes)
    except (zstandard.ZstdError, msgspec.DecodeError) as error:
        raise BadBackupFile(file.name, f"cannot be decoded: {error}") from error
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
    with tempfile.TemporaryFile() as compressed:
        source.seek(0)
        zstandard.ZstdCompressor().copy_stream(source, compressed)
        state = f"{revision}_{'auth' if auth.enabled else 'open'}{auth.revision}"
        name = f"{generation}/{SNAPSHOTS}/{_stamp(now)}_{state}_{_checksum(compressed)}.db.zst"
        compressed.seek(0)
        destination.write(name, compressed)
    stored = parse_name(name)
    assert stored is not None, name
    return stored


def fetch_snapshot(destination: Destination, file: File, target: IO[bytes] | None) -> None:
    """Download and verify a snapshot, and decompress it into `target`. Raises BadBackupFile."""
    with tempfile.TemporaryFile() as compressed:
        _fetch(destination, file, compressed)
        if target is not None:
            compressed.seek(0)
            try:
                zstandard.ZstdDecompressor().copy_stream(compressed, target)
            except zstandard.ZstdError as error:
                raise BadBackupFile(file.name, f"cannot be decoded: {error}") from error
            target.flush()


def delete_files(destination: Destination, files: Iterable[File]) -> None:
    names = (file.name for file in files)
    while batch := list(islice(names, 1000)):
        destination.delete(batch)


def _fetch(destination: Destination, file: File, target: IO[bytes]) -> None:
    destination.read(file.name, target)
    if f"_{_checksum(target)}." not in file.name:
        raise BadBackupFile(file.name, "is truncated or altered")


def _checksum(file: Any) -> str:
    file.seek(0)
    return hashlib.file_digest(file, "sha256").hexdigest()[:_CHECKSUM_DIGITS]


def _stamp(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%S.%f}"[:-3] + "Z"
