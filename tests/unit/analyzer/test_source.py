"""Reading databases, including one that its member is still writing to."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from esker.analyzer import analysis
from esker.analyzer.analysis import analyze
from esker.analyzer.report import make_report
from esker.analyzer.source import open_source
from esker.bbolt.writer import BboltWriter
from esker.mvcc.lmdb.checksums import Tables
from esker.mvcc.lmdb.files import ENGINE, write_file
from esker.mvcc.record import encode_put
from esker.mvcc.revision import row_key
from esker.node.files.etcd_files.convert import to_esker
from esker.tool_error import ToolError
from tests.etcd_snapshots import unpack
from tests.scripts import script
from tests.unit.analyzer.story import Story


def write_rows(directory: str, first: int, last: int) -> None:
    """LMDB can open a database only once per process, so the writer runs in a subprocess."""
    import lmdb

    from esker.mvcc.lmdb.checksums import Tables
    from esker.mvcc.record import encode_put
    from esker.mvcc.revision import row_key

    with lmdb.open(directory, map_size=64 << 20, max_dbs=8) as member:
        tables = Tables(member, ("key", "meta", "lease"))
        with tables.transaction() as txn:
            for main in range(first, last):
                txn.write(
                    "key", {row_key(main, 0): encode_put(b"k", bytes(1 << 20), 2, main, 1, 0)}
                )


@pytest.mark.gate
def test_the_file_may_grow_while_it_is_read(tmp_path: Path) -> None:
    """By default LMDB maps 10 MiB and then rejects a larger file."""
    directory = tmp_path / "member" / "backend" / "g1"
    directory.mkdir(parents=True)
    (directory.parent / "CURRENT").write_text("g1\n")

    def write(first: int, last: int) -> None:
        command = [sys.executable, "-c", script(write_rows, str(directory), first, last)]
        subprocess.run(command, check=True)

    write(2, 3)
    with open_source(str(tmp_path)) as source:
        write(3, 14)
        assert sum(map(len, source.changes())) == 12


def test_a_foreign_database_is_rejected(tmp_path: Path) -> None:
    path = str(tmp_path / "db")
    with lmdb.open(path, subdir=False, max_dbs=1) as other:
        other.open_db(b"names")
    with pytest.raises(ToolError, match="neither an etcd nor"), open_source(path):
        pass


def etcd_file(path: Path, record: bytes) -> Path:
    """Write an etcd file with 1000 identical records."""
    with path.open("wb") as file:
        writer = BboltWriter(file)
        writer.add_bucket(b"key", [(row_key(main, 0), record) for main in range(1, 1001)])
        writer.finish()
    return path


@pytest.mark.gate
@pytest.mark.parametrize("name", ["registry-3.4", "lock-3.6", "kubernetes-3.6", "mixed-3.6"])
@pytest.mark.parametrize("converted", [False, True])
def test_two_processes_give_the_same_report_as_one(
    name: str, converted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(unpack(name, tmp_path))
    if converted:
        to_esker(path, path + ".esker", lambda *_: None)
        path += ".esker"
    one = analysis.read_database(path, b"", lambda *_: None)
    monkeypatch.setattr(analysis, "PARALLEL_BYTES_MIN", 0)
    two = analysis.read_database(path, b"", lambda *_: None)
    assert (two.keys, two.file) == (one.keys, one.file)
    report = make_report(one, b"")
    assert make_report(two, b"") == report
    assert report["findings"]


def test_a_damaged_etcd_row_is_reported(tmp_path: Path) -> None:
    with (
        pytest.raises(ToolError, match=r"revision 1 .*damaged"),
        open_source(str(etcd_file(tmp_path / "db", b"\n\x01k*\x05v"))) as source,
    ):
        list(source.changes())


def test_defragmentation_never_reclaims_the_whole_file(tmp_path: Path) -> None:
    story = Story()
    story.leases = dict.fromkeys(range(1, 1000), 60)
    empty = analyze(story.file(tmp_path / "empty"), b"", lambda done, total: None)
    for number in range(100):
        story.put(f"key{number}", bytes(1000))
        story.delete(f"key{number}")
    report = analyze(story.file(tmp_path / "full"), b"", lambda done, total: None)
    assert abs(report["file"] - report["defragmentation_frees"] - empty["file"]) <= 4096


@pytest.mark.parametrize("digest", [b"", bytes(32)])
def test_a_damaged_page_is_reported_before_lmdb_reads_it(tmp_path: Path, digest: bytes) -> None:
    """The size of this row reaches far beyond the file, so reading it would kill the process."""
    path, key = tmp_path / "db", row_key(2, 0)
    rows = {"key": [(key, encode_put(b"k", b"v", 2, 2, 1, 0))], "lease": [], "meta": []}
    write_file(str(path), 0, list(rows), rows.__getitem__)
    data = bytearray(path.read_bytes())
    data[data.index(key) - 5] = 0x10
    path.write_bytes(data + digest)
    with pytest.raises(ToolError, match="is damaged: page"), open_source(str(path)):
        pass


def test_a_file_may_lack_free_pages_at_its_end(tmp_path: Path) -> None:
    """LMDB does not write the pages that one transaction both allocates and frees."""
    path = tmp_path / "db"
    with lmdb.open(str(path), subdir=False, max_dbs=8, sync=False, **ENGINE) as env:
        tables = Tables(env, ("key", "meta", "lease"))
        for size in (1, 50_000, 1, 1, 1, 200_000):
            with tables.transaction() as txn:
                txn.write("meta", {b"row": bytes(size)})
                txn.write("meta", {b"row": None})
        assert path.stat().st_size < env.info()["last_pgno"] * env.stat()["psize"]
    with open_source(str(path)) as source:
        assert list(source.changes()) == [[]]
