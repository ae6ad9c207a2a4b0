"""Snapshots of real etcd servers, converted to esker's format and back."""

from __future__ import annotations

import json
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import google_crc32c
import pytest

from esker.bbolt.reader import BboltFile
from esker.bbolt.writer import BboltWriter
from esker.mvcc.revision import is_tombstone
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.convert import (
    ConversionError,
    check_etcd_file,
    to_esker,
    to_etcd,
)
from esker.node.files.etcd_files.rows import BUCKETS, EtcdKeyValue
from tests.etcd_snapshots import HASH_KV, read, unpack


def no_progress(done: int, left: int) -> None:
    pass


def rows(path: Path, bucket: bytes) -> list[tuple[bytes, bytes]]:
    return [
        row for leaf in BboltFile(BytesIO(path.read_bytes())).leaves(bucket) for row in leaf.rows
    ]


def addresses(path: Path) -> dict[bytes, list[str]]:
    return {key: json.loads(value)["peerURLs"] for key, value in rows(path, b"members")}


def hash_kv(path: Path) -> int:
    """HashKV as etcd computes it. Up to the compact revision, only the newest row of each existing
    key counts.
    """
    compacted = dict(rows(path, b"meta")).get(b"finishedCompactRev", b"")
    key_of = reader(EtcdKeyValue)
    newest = {key_of(record).key: key for key, record in rows(path, b"key")}

    def texts() -> Iterator[bytes]:
        yield b"key"
        for key, record in rows(path, b"key"):
            if key > compacted or (not is_tombstone(key) and newest[key_of(record).key] == key):
                yield from (key, record)

    return google_crc32c.value(b"".join(texts()))


@pytest.mark.parametrize("name", HASH_KV)
def test_round_trip(name: str, tmp_path: Path) -> None:
    source, ours, back = unpack(name, tmp_path), tmp_path / "ours", tmp_path / "back"
    progress: list[tuple[int, int]] = []
    to_esker(str(source), str(ours), lambda done, left: progress.append((done, left)))
    to_etcd(str(ours), str(back), no_progress)
    assert hash_kv(back) == hash_kv(source) == HASH_KV[name]
    for bucket in (b"key", b"lease", b"alarm", b"authUsers", b"authRoles"):
        assert rows(back, bucket) == rows(source, bucket)
    revisions = [row for row in rows(source, b"meta") if row[0].endswith(b"CompactRev")]
    assert rows(back, b"meta") == [*revisions, (b"storageVersion", b"3.6.0")]
    assert addresses(back) == addresses(source) != {}
    assert sum(done for done, _ in progress) > 0
    assert check_etcd_file(str(back)) is None


def test_damaged_rows_are_rejected(tmp_path: Path) -> None:
    data = read("lock-3.6")
    leaf = next(leaf for leaf in BboltFile(BytesIO(data)).leaves(b"key") if len(leaf.rows) > 9)
    damaged = tmp_path / "damaged"
    for good, bad, reason in [
        (leaf.rows[3][0], leaf.rows[3][0].replace(b"_", b"-"), "invalid row key"),
        (leaf.rows[4][1], b"\xff" * len(leaf.rows[4][1]), "unexpected EOF"),
    ]:
        start = leaf.page * 4096
        damaged.write_bytes(data[:start] + data[start:].replace(good, bad, 1))
        place = f"damaged: page {leaf.page}: a row of the bucket 'key' is damaged: {reason}"
        with pytest.raises(ConversionError, match=place):
            to_esker(str(damaged), str(tmp_path / "ours"), no_progress)
        with pytest.raises(ConversionError, match=place):
            check_etcd_file(str(damaged))
        (tmp_path / "ours").unlink()


@pytest.mark.parametrize(("bucket", "kind"), [(b"authUsers", "user"), (b"authRoles", "role")])
def test_a_name_that_is_too_long(bucket: bytes, kind: str, tmp_path: Path) -> None:
    def convert(length: int) -> None:
        with (tmp_path / "etcd").open("wb") as file:
            writer = BboltWriter(file)
            for name in sorted(BUCKETS.values()):
                writer.add_bucket(name, [(b"a" * length, b"")] if name == bucket else [])
            writer.finish()
        check_etcd_file(file.name)
        to_esker(file.name, str(tmp_path / str(length)), no_progress)

    convert(255)
    with pytest.raises(ConversionError, match=f"the {kind} 'a+'.* 256 bytes"):
        convert(256)
