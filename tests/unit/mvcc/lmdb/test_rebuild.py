"""New generations while the backend serves: defragmentation, installed snapshots, copies."""

from __future__ import annotations

import errno
import os
from functools import partial
from pathlib import Path

import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb import backend as lmdb_backend
from esker.mvcc.lmdb import generations
from esker.mvcc.lmdb import rebuild as lmdb_rebuild
from esker.mvcc.lmdb.backend import BatchLimits
from esker.mvcc.lmdb.files import verify
from esker.mvcc.lmdb.generations import Generations
from esker.mvcc.lmdb.writer import Writer
from tests.unit.mvcc.backends import (
    END,
    LEASE,
    LmdbRig,
    names,
    numbers,
    put_entries,
    row,
    save,
)


@pytest.fixture
def rig(rig: LmdbRig) -> LmdbRig:
    put_entries(rig.backend, 1, 200, b"x" * 2000)
    rig.flush()
    return rig


def delete(rig: LmdbRig, first: int, last: int) -> None:
    rig.backend.delete_many(KEY, [row(number) for number in range(first, last + 1)])
    rig.backend.end_entries(rig.backend.applied()[0] + 1, 1)
    rig.flush()


def wait_gone(rig: LmdbRig, name: str) -> None:
    """Wait until the directory is removed. The writer does that before the next batch."""
    rig.backend.end_entries(rig.backend.applied()[0] + 1, 1)
    rig.flush()
    assert name not in names(rig.path)


# ---- defragmentation


def test_defragmentation_shrinks_the_file_and_keeps_the_rows(rig: LmdbRig) -> None:
    delete(rig, 1, 150)
    before = rig.backend.size()
    assert before.in_use < before.size // 2
    assert rig.rebuild(rig.backend.defragment) is None
    after = rig.backend.size()
    assert after.size < before.size // 2
    assert after.in_use <= before.in_use
    assert numbers(rig.backend) == list(range(151, 201))
    assert rig.backend.durable_index == 201
    wait_gone(rig, "00000001")
    rig.kill("backend.before_commit")
    assert rig.backend.info().generation == 2
    assert numbers(rig.backend) == list(range(151, 201))


def test_options_survive_a_defragmentation(rig: LmdbRig) -> None:
    def options() -> tuple:
        env = rig.backend._rows.generation.env
        engine = env.lib_version()[0] if hasattr(env, "lib_version") else 0
        return env.flags(), env.info()["map_size"], env.max_readers(), engine

    before = options()
    assert before[0]["metasync"] is False and before[0]["sync"] is True
    assert rig.rebuild(rig.backend.defragment) is None
    assert options() == before


def test_requests_continue_during_the_copy(rig: LmdbRig) -> None:
    gate = rig.gate("defrag.after_copy")
    outcome: list = []
    rig.backend.defragment(outcome.append)
    gate.wait_reached()
    for index in range(201, 231):
        rig.now += 0.2
        rig.backend.put(KEY, row(index), b"late")
        rig.backend.end_entries(index, 1)
    rig.backend.delete(KEY, row(5))
    rig.backend.end_entries(231, 1)
    assert rig.backend.info().waiting_batches == 2, "the open batch grows while the writer is busy"
    assert not rig.blocked()
    assert rig.backend.info().rebuilding == "defrag"
    assert rig.backend.get(KEY, row(230)) == b"late"
    expected = [number for number in range(1, 231) if number != 5]
    assert numbers(rig.backend) == expected
    gate.open.set()
    rig.run_until(lambda: outcome)
    assert outcome == [None]
    assert numbers(rig.backend) == expected
    rig.flush()
    rig.kill("backend.before_commit")
    assert rig.backend.applied() == (231, 1)
    assert numbers(rig.backend) == expected


def test_writes_buffered_during_a_defragmentation_are_bounded(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb_backend, "OVERLAY_BYTES_MAX", 100_000)
    rig = LmdbRig(folder, limits=BatchLimits(ops=1))
    gate = rig.gate("defrag.before_copy")
    outcome: list = []
    rig.backend.defragment(outcome.append)
    for index in range(1, 6):
        assert not rig.blocked()
        rig.backend.put(KEY, row(index), b"x" * 20_000)
        rig.backend.end_entries(index, 1)
    assert rig.blocked()
    assert rig.backend.info().waiting_batches == 2, (
        "reads look into few dicts, however long it takes"
    )
    gate.open.set()
    rig.run_until(lambda: outcome and rig.resumed)
    rig.close()


def test_view_of_the_old_generation_outlives_it(rig: LmdbRig) -> None:
    view = rig.backend.snapshot()
    delete(rig, 1, 199)
    assert rig.rebuild(rig.backend.defragment) is None
    rig.flush()
    assert "00000001" in names(rig.path)
    assert len(view.range(KEY, b"", END, 0)) == 200
    view.close()
    wait_gone(rig, "00000001")
    assert numbers(rig.backend) == [200]


@pytest.mark.parametrize(
    ("owner", "step"),
    [(lmdb_rebuild, "copy_compact"), (Generations, "load"), (Generations, "stage")],
)
def test_a_failed_step_leaves_the_old_generation(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch, owner: object, step: str
) -> None:
    def fail(*_: object) -> None:
        if step == "stage":
            Path(rig.path, "CURRENT.tmp").write_text("0000")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, fail)
        assert isinstance(rig.rebuild(rig.backend.defragment), OSError)
    assert names(rig.path) == {"CURRENT", "00000001"}
    delete(rig, 1, 100)
    assert rig.rebuild(rig.backend.defragment) is None
    assert numbers(rig.backend) == list(range(101, 201))


def test_insufficient_disk_space_is_reported_before_copying(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb_rebuild, "free_bytes", lambda path: 1000)
    error = rig.rebuild(rig.backend.defragment)
    assert isinstance(error, BackendFailed)
    assert str(rig.path) in str(error) and "1000 available" in str(error)
    assert "defrag.before_copy" not in rig.hits
    assert names(rig.path) == {"CURRENT", "00000001"}


@pytest.mark.parametrize("name", ["defrag", "install"])
def test_every_file_is_synced_before_the_next_step(
    rig: LmdbRig, received: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    sync = generations.sync_path

    def sync_noted(path: str) -> None:
        sync(path)
        rig.hits.append(f"sync {os.path.basename(path)}")

    monkeypatch.setattr(generations, "sync_path", sync_noted)
    monkeypatch.setattr(lmdb_rebuild, "sync_path", sync_noted)
    rig.hits.clear()
    start = rig.backend.defragment
    if name == "install":
        start = partial(rig.backend.install, received)
    assert rig.rebuild(start) is None
    steps = [hit for hit in rig.hits if hit not in {"defrag.before_copy", "defrag.after_copy"}]
    assert steps == [
        "sync backend",  # the name of the new directory
        "sync data.mdb",
        "sync 00000002",
        f"{name}.before_current",
        "sync backend",  # the new CURRENT
        f"{name}.after_current",
    ]


def test_failure_of_the_writer_ends_a_rebuild_with_an_error(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it is unknown whether CURRENT was renamed, the member must stop."""

    def fail(_: Generations) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    outcome: list = []
    monkeypatch.setattr(Generations, "switch", fail)
    rig.backend.defragment(outcome.append)
    rig.run_until(lambda: outcome)
    assert isinstance(outcome[0], BackendFailed) and rig.errors == outcome
    outcome.clear()
    rig.backend.defragment(outcome.append)
    rig.backend.install("anything", outcome.append)
    rig.run_until(lambda: len(outcome) == 2)
    assert rig.blocked()
    assert numbers(rig.backend) == list(range(1, 201))


# ---- installed snapshots


@pytest.fixture
def received(tmp_path: Path) -> Path:
    """Another member's snapshot: index 900, term 4, two rows."""
    donor = LmdbRig(tmp_path / "donor")
    donor.backend.put(KEY, row(890), b"theirs")
    donor.backend.put(LEASE, b"their lease", b"1")
    donor.backend.end_entries(900, 4)
    donor.flush()
    path = save(donor.backend.open_copy(), tmp_path / "900.snap.db")
    donor.close()
    verify(str(path))
    return path


def test_install_replaces_everything(rig: LmdbRig, received: Path) -> None:
    notified: list[int] = []
    rig.backend.put(LEASE, b"our lease", b"1")
    rig.backend.end_entries(201, 1)
    rig.backend.force_commit(lambda: notified.append(1))
    assert rig.rebuild(lambda done: rig.backend.install(received, done)) is None
    assert rig.backend.applied() == (900, 4)
    assert rig.backend.durable_index == 900
    assert numbers(rig.backend) == [890]
    assert rig.backend.range(LEASE, b"", END, 0) == [(b"their lease", b"1")]
    assert notified == [1]
    assert not received.exists()
    assert rig.backend.size().size < 200 * 2000
    wait_gone(rig, "00000001")


def test_index_after_install_and_crash_is_that_of_the_snapshot(
    rig: LmdbRig, received: Path
) -> None:
    """A batch from before the install must not be committed into the installed database."""
    rig.backend.put(LEASE, b"our lease", b"1")
    rig.backend.end_entries(201, 1)
    gate = rig.gate("install.before_current")
    outcome: list = []
    rig.backend.install(received, outcome.append)
    gate.wait_reached()
    rig.poll_at(rig.now + 5.0)
    rig.backend.force_commit()
    gate.open.set()
    rig.run_until(lambda: outcome)
    rig.poll_at(rig.now + 5.0)
    rig.kill("backend.before_commit")
    assert rig.backend.applied() == (900, 4)
    assert rig.backend.range(LEASE, b"", END, 0) == [(b"their lease", b"1")]


def test_install_waits_for_a_defragmentation(rig: LmdbRig, received: Path) -> None:
    gate = rig.gate("defrag.after_copy")
    outcome: list = []
    rig.backend.defragment(lambda error: outcome.append(("defrag", error)))
    rig.backend.install(received, lambda error: outcome.append(("install", error)))
    gate.open.set()
    rig.run_until(lambda: len(outcome) == 2)
    assert outcome == [("defrag", None), ("install", None)]
    assert rig.backend.applied() == (900, 4)
    assert rig.backend.info().generation == 3


@pytest.mark.parametrize("content", [b"", b"not a database" * 1000])
def test_install_of_a_bad_file_changes_nothing(
    rig: LmdbRig, tmp_path: Path, content: bytes
) -> None:
    path = tmp_path / "bad.snap.db"
    path.write_bytes(content)
    rig.backend.put(LEASE, b"our lease", b"1")
    rig.backend.end_entries(201, 1)
    error = rig.rebuild(lambda done: rig.backend.install(path, done))
    assert error is not None and rig.errors == []
    assert names(rig.path) == {"CURRENT", "00000001"}
    assert path.read_bytes() == content
    rig.flush()
    rig.kill("backend.before_commit")
    assert rig.backend.applied() == (201, 1)
    assert rig.backend.get(LEASE, b"our lease") == b"1"


def test_a_commit_forced_during_a_failed_install_completes(rig: LmdbRig, tmp_path: Path) -> None:
    notified: list[int] = []
    outcome: list = []
    rig.backend.install(tmp_path / "missing", outcome.append)
    rig.backend.force_commit(lambda: notified.append(1))
    rig.run_until(lambda: notified)
    assert "No such file" in str(outcome[0])


# ---- copies


def test_a_copy_outlasts_later_commits_and_its_generation(rig: LmdbRig, tmp_path: Path) -> None:
    delete(rig, 1, 150)
    copy, rows = rig.backend.open_copy(), rig.backend.range(KEY, b"", b"\xff", 0)
    assert (copy.index, copy.term) == (201, 1)
    for index in range(202, 230):
        rig.backend.delete(KEY, rows[index - 202][0])
        rig.backend.put(KEY, row(index), b"later" * 1000)
        rig.backend.end_entries(index, 1)
        rig.flush()
    assert rig.rebuild(rig.backend.defragment) is None
    copy.verify()
    found = {}
    path = save(copy, tmp_path / "copy")
    file = verify(str(path), lambda table, each: found.update({table: list(each)}))
    assert (file.applied, found[KEY], path.stat().st_size) == ((201, 1), rows, copy.size)
    assert rig.backend.info().readers == 0


def test_closing_waits_for_a_rebuild(rig: LmdbRig, monkeypatch: pytest.MonkeyPatch) -> None:
    gate, stop = rig.gate("defrag.before_copy"), Writer.stop

    def stop_while_it_runs(writer: Writer) -> None:
        gate.open.set()
        stop(writer)

    monkeypatch.setattr(Writer, "stop", stop_while_it_runs)
    rig.backend.defragment(lambda error: None)
    rig.backend.close()
    rig.open()
    assert names(rig.path) == {"CURRENT", "00000002"}
    assert numbers(rig.backend) == list(range(1, 201))
