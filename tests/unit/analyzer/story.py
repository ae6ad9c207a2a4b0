"""Builds a history of changes from client-like calls."""

from __future__ import annotations

from pathlib import Path

from esker.analyzer.changes import Change
from esker.analyzer.history import Histories
from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import row_key

ROW_BYTES = 50
"""The approximate size of a row's numeric fields."""


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def etcd_put(numbers: tuple[int, int, int], key: bytes, value: bytes, lease: int) -> bytes:
    """Encode as Go does: fields in order, zero values omitted."""
    record = b"\x0a" + varint(len(key)) + key
    for tag, number in zip((0x10, 0x18, 0x20), numbers, strict=True):
        record += bytes([tag]) + varint(number) if number else b""
    record += b"\x2a" + varint(len(value)) + value if value else b""
    return record + (b"\x30" + varint(lease) if lease else b"")


class Story:
    """Each call is its own transaction and gets the next revision."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.revision = 1
        self.compacted = 0
        self.leases: dict[int, int] = {}

    def put(self, key: str, value: bytes | str = b"", lease: int = 0) -> None:
        self._add(key, value.encode() if isinstance(value, str) else value, lease)

    def delete(self, key: str) -> None:
        self._add(key, None, 0)

    def compact(self, revision: int = 0) -> None:
        """Compact at a revision, by default the newest."""
        revision = self.compacted = revision or self.revision
        last = row_key(revision, 0)
        newest = {change[1]: change for change in self.changes if change[0] <= last}
        kept = [change for change in newest.values() if change[2] is not None]
        self.changes = sorted(kept) + [each for each in self.changes if each[0] > last]

    @property
    def size(self) -> int:
        return sum(change[4] for change in self.changes)

    def histories(self) -> Histories:
        histories = Histories()
        histories.add(self.changes)
        return histories

    def file(self, path: Path) -> str:
        """Write the history as an etcd database."""
        rows = [
            (revision + b"t" * (value is None), etcd_put((2, 2, 1), key, value or b"", lease))
            for revision, key, value, lease, _ in self.changes
        ]
        leases = [
            (lease.to_bytes(8), b"\x08" + varint(lease) + b"\x10" + varint(ttl))
            for lease, ttl in sorted(self.leases.items())
        ]
        with path.open("wb") as file:
            writer = BboltWriter(file)
            writer.add_bucket(b"key", rows)
            writer.add_bucket(b"lease", leases)
            if self.compacted:
                writer.add_bucket(b"meta", [(b"finishedCompactRev", row_key(self.compacted, 0))])
            writer.finish()
        return str(path)

    def _add(self, key: str, value: bytes | None, lease: int) -> None:
        self.revision += 1
        size = ROW_BYTES + len(key) + len(value or b"")
        self.changes.append((row_key(self.revision, 0), key.encode(), value, lease, size))
