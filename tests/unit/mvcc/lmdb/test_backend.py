"""The durable backend: when a batch is closed, when it is durable, and what reads return."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from esker.mvcc.backend import KEY, META, BackendSize
from esker.mvcc.errors import BackendFailed, CorruptionError, SnapshotExpired
from esker.mvcc.lmdb import backend as lmdb_backend
from esker.mvcc.lmdb import readers
from esker.mvcc.lmdb.backend import BatchLimits
from esker.mvcc.lmdb.view import VIEWS_MAX
from esker.mvcc.overlay import Batch
from tests.scripts import script
from tests.unit.mvcc.backends import (
    END,
    LEASE,
    LmdbRig,
    put_entries,
    row,
    save,
)

BEFORE_COMMIT = "backend.before_commit"


# ---- when a batch closes


@pytest.mark.parametrize("limit", [BatchLimits(ops=3), BatchLimits(bytes=54)])
def test_batch_closes_when_it_is_full(folder: Path, limit: BatchLimits) -> None:
    rig = LmdbRig(folder, limits=limit)
    put_entries(rig.backend, 1, 2)
    assert not rig.backend.info().waiting_batches
    put_entries(rig.backend, 3, 3)
    assert rig.backend.info().waiting_batches == 1
    rig.close()


# ---- while an entry is open, possibly across many loop iterations


def begin_half(rig: LmdbRig) -> None:
    """Entry 1 is committed; entry 2 is open and has written the first of its two rows."""
    put_entries(rig.backend, 1, 1)
    rig.flush()
    rig.backend.begin_entries()
    rig.backend.put(LEASE, b"a", b"2")


def end_other_half(rig: LmdbRig) -> None:
    """Entry 2 ends. After a crash both of its rows are there."""
    rig.backend.begin_entries()
    rig.backend.put(LEASE, b"b", b"2")
    rig.backend.end_entries(2, 1)
    rig.flush()
    rig.kill(BEFORE_COMMIT)
    assert rig.backend.applied() == (2, 1)
    assert rig.backend.range(LEASE, b"", END, 0) == [(b"a", b"2"), (b"b", b"2")]


def test_forced_commit_waits_for_the_end_of_the_entry(rig: LmdbRig) -> None:
    notified: list[int] = []
    begin_half(rig)
    rig.backend.force_commit(lambda: notified.append(rig.backend.durable_index))
    rig.run_posted()
    assert not rig.backend.info().waiting_batches
    rig.backend.put(LEASE, b"b", b"2")
    rig.backend.end_entries(2, 1)
    rig.run_until(lambda: notified)
    assert notified == [2]


def test_idle_sync_waits_for_the_end_of_the_entry(rig: LmdbRig) -> None:
    put_entries(rig.backend, 1, 1)
    rig.poll_at(0.2)
    rig.settle()
    assert rig.backend.durable_index == 0
    rig.backend.begin_entries()
    rig.backend.put(LEASE, b"a", b"2")
    rig.poll_at(9.0)
    rig.run_posted()
    assert not rig.backend.info().waiting_batches
    end_other_half(rig)


def test_defragmentation_inside_an_entry_leaves_out_its_rows(rig: LmdbRig) -> None:
    begin_half(rig)
    assert rig.rebuild(rig.backend.defragment) is None
    assert rig.backend.info().generation == 2
    assert rig.backend.get(LEASE, b"a") == b"2"
    end_other_half(rig)


def test_install_inside_an_entry_ends_that_entry(rig: LmdbRig) -> None:
    """A snapshot replaces the state that the entry belonged to, and later entries follow."""
    put_entries(rig.backend, 1, 1)
    rig.flush()
    received = save(rig.backend.open_copy(), rig.path / "received.tmp")
    rig.backend.begin_entries()
    rig.backend.put(LEASE, b"a", b"half")
    assert rig.rebuild(lambda done: rig.backend.install(received, done)) is None
    assert rig.backend.get(LEASE, b"a") is None
    rig.flush()
    rig.backend.begin_entries()
    rig.backend.put(LEASE, b"a", b"2")
    end_other_half(rig)


def test_failed_install_leaves_the_entry_open(rig: LmdbRig) -> None:
    begin_half(rig)
    missing = rig.path / "missing"
    assert rig.rebuild(lambda done: rig.backend.install(missing, done)) is not None
    rig.backend.force_commit()
    rig.run_posted()
    assert not rig.backend.info().waiting_batches
    end_other_half(rig)


def test_open_entry_is_never_blocked(rig: LmdbRig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its batch closes only after it ends, so blocking it would deadlock."""
    monkeypatch.setattr(lmdb_backend, "OVERLAY_OPS_MAX", 1)
    begin_half(rig)
    rig.backend.put(LEASE, b"b", b"2")
    assert not rig.blocked()
    rig.backend.end_entries(2, 1)
    assert rig.blocked()


def test_an_unfinished_entry_never_reaches_the_disk(rig: LmdbRig) -> None:
    """An error inside an entry leaves the backend in this state."""
    begin_half(rig)
    rig.poll_at(9.0)
    rig.reopen()
    assert rig.backend.applied() == (1, 1)
    assert rig.backend.get(LEASE, b"a") is None


# ---- durability


def test_durable_index_trails_by_one_commit(rig: LmdbRig) -> None:
    """Without metasync, a commit's meta page is synced only by the next commit."""
    for index in (1, 2, 3):
        put_entries(rig.backend, index, index)
        rig.poll_at(rig.now + 0.1)
        rig.settle()
        assert rig.backend.durable_index == index - 1


def test_idle_backend_syncs_its_last_commit(rig: LmdbRig) -> None:
    put_entries(rig.backend, 1, 1)
    rig.poll_at(0.2)
    rig.settle()
    rig.poll_at(1.1)
    rig.settle()
    assert rig.backend.durable_index == 0
    rig.poll_at(1.2)
    rig.settle()
    assert rig.backend.durable_index == 1
    rig.poll_at(9.0)
    assert not rig.backend.info().waiting_batches, "there is nothing left to sync"


# ---- reads while a batch is in flight


def test_rows_are_seen_at_every_stage_of_a_batch(rig: LmdbRig) -> None:
    def everything() -> list:
        rows = rig.backend.range(KEY, b"", END, 0)
        keys = [row(number) for number in range(6)]
        found = zip(keys, rig.backend.get_many(KEY, keys), strict=True)
        assert [pair for pair in found if pair[1] is not None] == rows
        assert all(rig.backend.get(KEY, key) == value for key, value in rows)
        return [int.from_bytes(key, "big") for key, _ in rows]

    gate = rig.gate("backend.after_commit")
    put_entries(rig.backend, 1, 3)
    assert everything() == [1, 2, 3]
    rig.poll_at(0.1)
    gate.wait_reached()
    rig.backend.delete(KEY, row(2))
    put_entries(rig.backend, 4, 4)
    assert everything() == [1, 3, 4]
    gate.open.set()
    rig.settle()
    assert everything() == [1, 3, 4]
    rig.flush()
    assert everything() == [1, 3, 4]


# ---- back-pressure


def test_apply_pauses_while_too_many_batches_wait(folder: Path) -> None:
    rig = LmdbRig(folder, limits=BatchLimits(ops=1))
    gate = rig.gate(BEFORE_COMMIT)
    put_entries(rig.backend, 1, 2)
    assert not rig.blocked()
    put_entries(rig.backend, 3, 3)
    assert rig.blocked()
    gate.open.set()
    rig.run_until(lambda: rig.resumed)
    rig.settle()
    assert not rig.blocked()
    assert rig.resumed == 1
    rig.close()


def test_large_batch_is_freed_in_slices(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb_backend, "FREE_ROWS", 100)
    rig = LmdbRig(folder)
    put_entries(rig.backend, 1, 250)
    rig.backend.put(LEASE, b"a", b"1")
    rig.backend.end_entries(251, 1)
    rig.flush()
    steps = 0
    while not rig.posts.empty():
        rig.posts.get()()
        steps += 1
    assert steps == 2, "100 of 250 rows are freed with the report, and 100 in each step"
    assert len(rig.backend.range(KEY, b"", END, 0)) == 250
    rig.close()


# ---- errors of the writer


def test_full_map_is_fatal_and_names_the_file(folder: Path) -> None:
    rig = LmdbRig(folder, map_size=1 << 20)
    notified: list[int] = []
    put_entries(rig.backend, 1, 1, b"x" * (2 << 20))
    rig.backend.force_commit(lambda: notified.append(1))
    rig.run_until(lambda: rig.errors)
    (error,) = rig.errors
    assert isinstance(error, BackendFailed)
    assert str(rig.path) in str(error) and "MAP_FULL" in str(error)
    assert rig.blocked()
    put_entries(rig.backend, 2, 2)
    rig.backend.force_commit(lambda: notified.append(2))
    while not rig.posts.empty():
        rig.posts.get()()
    assert notified == [] and len(rig.errors) == 1
    rig.reopen()
    assert rig.backend.applied() == (0, 0)
    rig.close()


def test_a_file_that_has_outgrown_the_map_still_takes_writes(folder: Path) -> None:
    """Otherwise a member with a new `ulimit -v` could not apply its log, or a delete."""
    rig = LmdbRig(folder)
    put_entries(rig.backend, 1, 1, b"x" * (2 << 20))
    rig.close()
    rig = LmdbRig(folder, map_size=1 << 20)
    put_entries(rig.backend, 2, 2, b"x" * (1 << 18))
    rig.backend.close()
    rig.open()
    assert rig.backend.applied()[0] == 2
    rig.close()


def test_close_raises_write_errors(folder: Path) -> None:
    """A closing backend calls no callbacks, so the error must be raised."""
    rig = LmdbRig(folder, map_size=1 << 20)
    put_entries(rig.backend, 1, 1, b"x" * (2 << 20))
    with pytest.raises(BackendFailed, match="MAP_FULL"):
        rig.backend.close()
    rig.backend.close()
    rig.open()
    assert rig.backend.applied() == (0, 0)
    rig.close()


def test_revisions_out_of_order_are_fatal(rig: LmdbRig) -> None:
    put_entries(rig.backend, 5, 5)
    rig.flush()
    rig.backend.put(KEY, row(4), b"v")
    rig.backend.end_entries(6, 1)
    rig.backend.force_commit()
    rig.run_until(lambda: rig.errors)
    assert isinstance(rig.errors[0], CorruptionError)
    rig.reopen()
    assert rig.backend.applied() == (5, 1)


# ---- views


def overwrite(rig: LmdbRig, index: int) -> None:
    rig.backend.put(LEASE, b"large", bytes(100_000))
    rig.backend.end_entries(index, 1)
    rig.flush()


@pytest.mark.parametrize("kind", ["snapshot", "open_copy"])
def test_a_slow_reader_cannot_grow_the_file(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(readers, "SPARE_BYTES_MIN", 1 << 20)
    overwrite(rig, 1)
    reader = getattr(rig.backend, kind)()
    for index in range(2, 8):
        overwrite(rig, index)
    assert rig.backend.info().readers == 1
    for index in range(8, 40):
        overwrite(rig, index)
    assert rig.backend.info().readers == 0
    assert rig.backend.size().size < 2 << 20
    with pytest.raises(SnapshotExpired):
        reader.range(KEY, b"", END, 0) if kind == "snapshot" else reader.read(1)
    assert not rig.errors


def test_a_reader_outlasts_growing_data(rig: LmdbRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "SPARE_BYTES_MIN", 1 << 20)
    with closing(rig.backend.snapshot()) as view:
        for index in range(1, 40):
            rig.backend.put(KEY, row(index), bytes(100_000))
            rig.backend.end_entries(index, 1)
            rig.flush()
        assert view.range(KEY, b"", END, 0) == []


@pytest.mark.parametrize(("room", "is_cancelled"), [(1 << 30, False), (100 << 20, True)])
def test_a_replaced_file_goes_only_if_the_disk_is_short(room: int, is_cancelled: bool) -> None:
    size, open_readers = BackendSize(2 << 30, 1 << 30), readers.OpenReaders()
    open_readers.add(reader := readers.Reader(1, size))
    open_readers.limit(2, size, lambda: room)
    assert bool(reader.expired) == is_cancelled


def test_a_reader_outlasts_one_defragmentation_but_not_two(rig: LmdbRig) -> None:
    put_entries(rig.backend, 1, 1)
    rig.flush()
    view, outcomes = rig.backend.snapshot(), []
    rig.backend.defragment(outcomes.append)
    rig.settle()
    rig.poll_at(rig.now + 3600)
    assert view.range(KEY, b"", END, 0) == [(row(1), b"v")]
    rig.backend.defragment(outcomes.append)
    rig.settle()
    assert (outcomes, rig.backend.info().readers) == ([None, None], 0)


def test_a_view_that_is_cancelled_during_a_read_ends_after_it(rig: LmdbRig) -> None:
    view = rig.backend.snapshot()
    with view.reading():
        view.cancel("a test")
        assert rig.backend.info().readers == 1
    rig.poll_at(rig.now)
    assert rig.backend.info().readers == 0


def read_forever(directory: str) -> None:
    import time

    import lmdb

    environment = lmdb.open(directory, readonly=True, create=False)
    with environment.begin():
        print("reading", flush=True)
        time.sleep(600)


@pytest.mark.gate
def test_a_killed_reader_process_pins_no_pages(rig: LmdbRig) -> None:
    put_entries(rig.backend, 1, 100, b"v" * 3000)
    rig.flush()
    directory = rig.path / (rig.path / "CURRENT").read_text().strip()
    command = [sys.executable, "-c", script(read_forever, str(directory))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "reading\n"
        reader.kill()
    size = rig.backend.size().size
    for _ in range(50):
        for number in range(100):
            rig.backend.put(META, b"%d" % number, b"v" * 3000)
        rig.backend.poll()
        rig.flush()
    assert rig.backend.size().size < 5 * size


def test_number_of_views_is_limited(rig: LmdbRig) -> None:
    views = [rig.backend.snapshot() for _ in range(VIEWS_MAX)]
    with pytest.raises(BackendFailed, match=f"{VIEWS_MAX} read views"):
        rig.backend.snapshot()
    views[0].close()
    rig.backend.snapshot().close()
    put_entries(rig.backend, 1, 1)
    rig.flush()


def test_views_end_with_the_backend(rig: LmdbRig) -> None:
    view = rig.backend.snapshot()
    rig.backend.close()
    rig.backend.close()
    with pytest.raises(SnapshotExpired):
        view.range(META, b"", END, 0)
    with pytest.raises(BackendFailed, match="closed"):
        rig.backend.snapshot()


# ---- reports


def test_error_while_a_report_is_handled_is_fatal(folder: Path) -> None:
    """The report runs as a callback of the loop, so no caller could handle the error."""

    def fail(stats: object) -> None:
        raise ValueError("no checkpoint")

    rig = LmdbRig(folder, on_commit=fail)
    put_entries(rig.backend, 1, 1)
    rig.backend.force_commit()
    rig.run_until(lambda: rig.errors)
    rig.backend._writer.submit(Batch())
    rig.posts.get(timeout=10)()
    assert [str(error) for error in rig.errors] == ["no checkpoint"]
    assert rig.blocked()
    rig.close()
