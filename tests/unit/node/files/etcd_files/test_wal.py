"""Telling a torn write from damage. cluster/node/files/test_adoption.py reads etcd's own logs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import google_crc32c
import pytest

from esker.node.files.etcd_files.convert import ConversionError
from esker.node.files.etcd_files.wal import read_wal
from tests.protobuf_messages import field

ENTRY, CRC = 2, 4
LOG = [(1, 1), (1, 2), (1, 3), (2, 2), (2, 3)]
"""(term, index). The second leader overwrites two entries."""


def segment(log: list[tuple[int, int]], size: int) -> bytes:
    entries = [field(2, term) + field(3, index) + field(4, b"x" * size) for term, index in log]
    data, crc = b"", 0
    for kind, contents in [(CRC, b""), *((ENTRY, each) for each in entries)]:
        crc = google_crc32c.extend(crc, contents)
        record = field(1, kind) + field(2, crc) + field(3, contents)
        padding = -len(record) % 8
        data += (
            len(record).to_bytes(7, "little") + bytes([0x80 | padding]) + record + bytes(padding)
        )
    return data


def read(directory: Path, *segments: bytes) -> list[tuple[int, int]]:
    paths = [directory / str(number) for number in range(len(segments))]
    for path, data in zip(paths, segments, strict=True):
        path.write_bytes(data.ljust(8192, b"\0"))
    return [(entry.term, entry.index) for entry in read_wal(list(map(str, paths)), 0).entries]


def test_only_the_last_segment_may_be_torn(tmp_path: Path) -> None:
    torn = segment(LOG, 1000)[:4608]
    assert read(tmp_path, torn) == [(1, 1), (2, 2)]
    with pytest.raises(ConversionError, match="damaged at byte"):
        read(tmp_path, torn, b"")


def test_a_zeroed_sector_before_more_records_is_damage(tmp_path: Path) -> None:
    data = segment(LOG, 1000)
    for start in range(0, 4096, 512):
        with pytest.raises(ConversionError):
            read(tmp_path, data[:start] + bytes(512) + data[start + 512 :])


def test_no_flipped_bit_drops_an_entry_silently(tmp_path: Path) -> None:
    data = segment(LOG, 10)
    read(tmp_path, data)
    with (tmp_path / "0").open("r+b", buffering=0) as file:
        for bit in range(0, 8 * len(data), 3):  # Each position is hit in some of the records.
            file.seek(0)
            file.write((int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)))
            with suppress(ConversionError):
                found = [(each.term, each.index) for each in read_wal([file.name], 0).entries]
                assert found == [(1, 1), (2, 2), (2, 3)], bit
