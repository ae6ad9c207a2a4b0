"""The generations directory, and startup after a crash or a manual change."""

from __future__ import annotations

import mmap
import sys
from pathlib import Path

import pytest

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.files import CONSISTENT_INDEX, encode_index
from esker.mvcc.lmdb.generations import DATA, Generation, Generations
from esker.mvcc.lmdb.removal import STEP_BYTES, Removal
from tests.unit.mvcc.backends import names

MAP_BYTES = 16 << 20


def generations(path: Path) -> Generations:
    return Generations(str(path), MAP_BYTES, (KEY, META))


def start(path: Path) -> tuple[int, tuple[int, int]]:
    """Open and close the backend; return its generation number, applied index and term."""
    generation = generations(path).open()
    result = generation.number, generation.applied()
    generation.env.close()
    return result


def make(path: Path, index: int) -> None:
    """A database in its first generation that applied entries up to `index`."""
    generation = generations(path).open()
    with generation.tables.transaction() as txn:
        txn.write(META, {CONSISTENT_INDEX: encode_index(index, 2)})
    generation.env.close()


def test_leftovers_of_every_kind_are_removed(tmp_path: Path) -> None:
    make(tmp_path, 7)
    make(tmp_path / "other", 9)
    (tmp_path / "other" / "00000001").rename(tmp_path / "00000002")
    (tmp_path / "00000003").mkdir()
    (tmp_path / "00000004").mkdir()
    (tmp_path / "00000004" / "data.mdb").write_bytes(b"torn" * 500)
    (tmp_path / "CURRENT.tmp").write_text("000")
    (tmp_path / "copy-0.tmp").write_bytes(b"\xff" * 100)
    (tmp_path / "received.tmp").mkdir()
    (tmp_path / "received.tmp" / "part").write_bytes(b"x")
    (tmp_path / "notes.txt").write_text("not ours")
    assert start(tmp_path) == (1, (7, 2))
    assert names(tmp_path) == {"CURRENT", "00000001", "notes.txt", "other"}


def test_crash_before_the_first_current_starts_afresh(tmp_path: Path) -> None:
    assert start(tmp_path) == (1, (0, 0))
    (tmp_path / "CURRENT").rename(tmp_path / "CURRENT.tmp")
    assert start(tmp_path) == (1, (0, 0))
    assert names(tmp_path) == {"CURRENT", "00000001"}


def test_a_missing_current_never_loses_a_database(tmp_path: Path) -> None:
    make(tmp_path, 7)
    (tmp_path / "CURRENT").unlink()
    with pytest.raises(CorruptionError, match=r"00000001.*index 7\b"):
        start(tmp_path)
    assert names(tmp_path) == {"00000001"}


@pytest.mark.parametrize("text", ["", "1", "0000000x\n", "00000001\nmore", "\udcff"])
def test_damaged_current_is_rejected(tmp_path: Path, text: str) -> None:
    make(tmp_path, 7)
    (tmp_path / "CURRENT").write_bytes(text.encode("utf-8", "surrogateescape"))
    with pytest.raises(CorruptionError, match="CURRENT"):
        start(tmp_path)
    assert "00000001" in names(tmp_path)


def test_current_naming_a_missing_generation_is_rejected(tmp_path: Path) -> None:
    make(tmp_path, 7)
    (tmp_path / "CURRENT").write_text("00000002\n")
    with pytest.raises(CorruptionError, match=r"00000002/data\.mdb.*missing"):
        start(tmp_path)
    assert "00000001" in names(tmp_path)


def test_a_database_that_cannot_be_reached_is_not_taken_for_missing(tmp_path: Path) -> None:
    """A link to itself stands in for a wrong permission, which root would not notice."""
    make(tmp_path, 7)
    (tmp_path / "CURRENT").write_text("00000002\n")
    (tmp_path / "00000002").symlink_to("00000002")
    with pytest.raises(OSError, match="symbolic links"):
        start(tmp_path)


# -- an old generation is freed in steps, unless another reader could notice


@pytest.fixture
def generation(tmp_path: Path) -> Generation:
    made = Generation(str(tmp_path / "old"), 1 << 24, ["key"])
    with made.env.begin(write=True) as txn:
        txn.put(b"key", b"x" * 4 * STEP_BYTES, db=made.tables["key"])
    return made


def remove(generation: Generation) -> int:
    """Return the number of steps that the removal took."""
    removal = Removal(generation)
    assert not Path(generation.directory).exists()
    return len(list(iter(removal.step, False)))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells whether a file is open")
def test_a_file_is_freed_in_steps(generation: Generation) -> None:
    assert remove(generation) == 4


def test_a_reader_keeps_the_whole_file(generation: Generation) -> None:
    path = Path(generation.directory, DATA)
    content = path.read_bytes()
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        assert remove(generation) == 0
        assert mapped[:] == content


def test_a_hard_linked_file_keeps_its_content(generation: Generation, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    backup.hardlink_to(Path(generation.directory, DATA))
    content = backup.read_bytes()
    remove(generation)
    assert backup.read_bytes() == content
