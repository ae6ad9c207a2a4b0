"""Writes the files of a backup without a cluster."""

from __future__ import annotations

from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any

from esker.backup.catalog import Catalog
from esker.backup.destination import Directory
from esker.backup.files import Auth, Change, Changes, new_generation, pack_changes, store_snapshot
from esker.backup.rebuild import keys_at
from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import row_key
from esker.node.files.etcd_files.rows import EtcdKeyValue
from esker.protocol.codec.protobuf import writer

START = 1_700_000_000
"""In these backups, revision r puts the key r % 7 at the time START + r."""


class Backup:
    def __init__(
        self, path: Path, start: int = 1, prefix: bytes = b"", lease: int = 0, epoch: int = 0
    ) -> None:
        self.path, self._destination = path, Directory(str(path))
        self._prefix, self._lease = prefix, lease
        self.generation, self._offset = new_generation(0xABC, START + start, epoch), start - 1
        self._previous = self._snapshot = ""
        self.auth = Auth()

    def change(self, revision: int) -> Change:
        key = self._prefix + b"%d" % (revision % 7)
        earlier, created = (revision - 2) // 7, (revision - 2) % 7 + 2
        kv = EtcdKeyValue(key, created, revision, earlier + 1, b"at %d" % self._offset, self._lease)
        return Change(revision, key, self._lease, writer(EtcdKeyValue)(kv))

    def state(self, revision: int) -> dict[bytes, bytes]:
        return {each.key: each.message for each in map(self.change, range(2, revision + 1))}

    def add_snapshot(self, revision: int) -> Path:
        file = BytesIO()
        database = BboltWriter(file)
        rows = [(row_key(r, 0), self.change(r).message) for r in range(2, revision + 1)]
        auth = [
            (b"authEnabled", bytes([self.auth.enabled])),
            (b"authRevision", self.auth.revision.to_bytes(8)),
        ]
        for bucket, contents in ((b"auth", auth), (b"key", rows), (b"lease", []), (b"meta", [])):
            database.add_bucket(bucket, contents)
        database.finish()
        now = START + self._offset + revision
        self._snapshot = store_snapshot(
            self._destination, self.generation, file, revision, now, auth=self.auth
        ).name
        return self.path / self._snapshot

    def add_changes(
        self, after: int, last: int, *, late: bool = False, delay: float = 0, **fields: Any
    ) -> Path:
        changes = Changes(
            after=after,
            last=last,
            changes=[self.change(revision) for revision in range(after + 1, last + 1)],
            previous=self._previous,
            snapshot=self._snapshot,
            auth=self.auth,
            **fields,
        )
        name, data = pack_changes(
            self.generation, changes, START + self._offset + last + delay, late=late
        )
        self._destination.write(name, BytesIO(data))
        self._previous = name
        return self.path / name

    def fill(self) -> dict[str, Path]:
        """Revisions 1 to 60 in files of ten, with snapshots at 1 and 40."""
        files = {"1-1": self.add_changes(1, 1), "1": self.add_snapshot(1)}
        for after in (1, 10, 20, 30, 40, 50):
            last = after // 10 * 10 + 10
            files[f"{after}-{last}"] = self.add_changes(after, last)
            if last == 40:
                files["40"] = self.add_snapshot(40)
        return files

    def restored(self, moment: int | datetime) -> dict[bytes, bytes]:
        catalog = Catalog.read(str(self.path))
        return keys_at(catalog, catalog.locate(moment), b"\0", b"\0")


def at(seconds: float) -> datetime:
    return datetime.fromtimestamp(START + seconds, UTC)


def flip_a_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
