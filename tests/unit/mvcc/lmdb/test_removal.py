"""An old generation is freed in steps, unless another reader could notice."""

from __future__ import annotations

import mmap
import sys
from pathlib import Path

import pytest

from esker.mvcc.lmdb.generations import DATA, Generation
from esker.mvcc.lmdb.removal import STEP_BYTES, Removal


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
