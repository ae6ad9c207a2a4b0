"""Damage to the database file is found before it can be served, copied or hidden."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError, NewerFormat
from esker.mvcc.lmdb import checksums, scrub
from esker.mvcc.lmdb.excerpt import Excerpt
from esker.mvcc.lmdb.files import verify
from esker.mvcc.revision import row_key
from tests.unit.mvcc.backends import END, LEASE, TABLES, LmdbRig

PAGE = 4096
MARK = b"BALANCE=1000"


def churn(rig: LmdbRig, chance: random.Random, entries: int) -> None:
    """Commit entries that add, replace and delete rows of all sizes."""
    backend = rig.backend
    for _ in range(entries):
        index = backend.applied()[0] + 1
        for sub in range(12):
            size = chance.choice((0, 30, 100, 100, 300, 300, 300, 5000))
            backend.put(KEY, row_key(index, sub), chance.randbytes(size))
            backend.put(LEASE, b"%d" % chance.randrange(9), chance.randbytes(size))
        backend.delete(LEASE, b"%d" % chance.randrange(9))
        old = chance.randint(2, index + 1)
        backend.delete_many(KEY, [row_key(old, sub) for sub in range(9)])
        backend.end_entries(index, 1)
        rig.flush()


@pytest.fixture
def rig(rig: LmdbRig) -> LmdbRig:
    rig.backend.put(KEY, row_key(1, 0), MARK)
    rig.backend.end_entries(1, 1)
    churn(rig, random.Random(1), 8)
    return rig


def contents(rig: LmdbRig) -> list[object]:
    return [rig.backend.range(table, b"", END, 0) for table in TABLES]


def overwrite(path: str, old: bytes, new: bytes) -> None:
    """Change the file in place, where an open database sees it."""
    data = Path(path).read_bytes()
    assert old in data
    with open(path, "r+b") as file:
        file.write(data.replace(old, new))


def scrub_pass(rig: LmdbRig, between: Callable[[], None] = lambda: None) -> list[float]:
    progress: list[float] = []
    while 1 not in progress and not rig.errors:
        between()
        steps = len(progress)
        rig.backend.scrub(progress.append)
        rig.run_until(lambda: len(progress) > steps or rig.errors)  # noqa: B023
    return progress


def variants(data: bytes, chance: random.Random, rounds: int) -> Iterator[bytes]:
    """Yield the file with one page zeroed, misplaced, cut off or with a flipped bit."""
    for start in list(range(0, len(data), PAGE)) * rounds:
        other = chance.randrange(0, len(data), PAGE)
        sector = start + chance.randrange(0, PAGE, 512)
        yield data[:start] + bytes(PAGE) + data[start + PAGE :]
        yield data[:sector] + bytes(512) + data[sector + 512 :]
        yield data[:start] + data[other : other + PAGE] + data[start + PAGE :]
        yield data[:start]
        # Headers are at the start of a page, and its first rows at the end.
        for offset in (chance.randrange(24), chance.randrange(160), -chance.randrange(600) % PAGE):
            flipped = bytearray(data)
            flipped[start + offset] ^= 1 << chance.randrange(8)
            yield bytes(flipped)


@pytest.mark.parametrize(
    "rounds",
    [pytest.param(1, marks=pytest.mark.gate), pytest.param(20, marks=pytest.mark.system)],
)
def test_every_start_ends_in_the_right_data_or_a_corruption_error(
    rig: LmdbRig, rounds: int
) -> None:
    path, expected = Path(rig.backend.info().path), contents(rig)
    rig.close()
    outcomes = set()
    for data in variants(path.read_bytes(), random.Random(2), rounds):
        path.write_bytes(data)
        try:
            rig.open()
        except CorruptionError as error:
            assert error.path == str(path) and path.read_bytes() == data
            outcomes.add("rejected")
            continue
        # A flipped transaction ID can select the commit before, as a power failure can.
        assert contents(rig) == expected or rig.backend.applied() == (8, 1)
        churn(rig, random.Random(3), 1)
        rig.close()
        verify(str(path))
        outcomes.add("harmless")
    assert outcomes == {"rejected", "harmless"}


def verify_copy(backend) -> None:
    with closing(backend.open_copy()) as copy:
        copy.verify()


READS: dict[str, Callable[[LmdbRig], object]] = {
    "get": lambda rig: rig.backend.get(KEY, row_key(1, 0)),
    "get_many": lambda rig: rig.backend.get_many(KEY, [row_key(1, 0)]),
    "range": lambda rig: rig.backend.range(KEY, b"", END, 0),
    "view": lambda rig: rig.backend.snapshot().range(KEY, b"", END, 0),
    "copy": lambda rig: verify_copy(rig.backend),
}


@pytest.mark.parametrize("read", READS)
def test_a_read_of_a_damaged_row_fails_and_stops_the_member(rig: LmdbRig, read: str) -> None:
    path = rig.backend.info().path
    overwrite(path, MARK, b"BALANCE=9000")
    with pytest.raises(CorruptionError, match=r"row .*checksum") as caught:
        READS[read](rig)
    rig.run_posted()
    assert rig.errors == [caught.value] and caught.value.path == path
    assert not list(rig.path.glob("*.tmp"))


def test_an_excerpt_needs_only_its_own_tables_to_be_intact(rig: LmdbRig) -> None:
    path, applied = rig.backend.info().path, rig.backend.applied()
    leases = rig.backend.range(LEASE, b"", END, 0)
    rig.close()
    overwrite(path, MARK, b"BALANCE=9000")
    excerpt = Excerpt(str(rig.path), tables=[LEASE])
    assert excerpt.applied() == applied
    assert excerpt.range(LEASE, b"", END, 0) == leases
    assert excerpt.range(LEASE, leases[1][0], END, 2) == leases[1:3]
    assert excerpt.get(LEASE, leases[0][0]) == leases[0][1]
    with pytest.raises(CorruptionError, match="checksum"):
        Excerpt(str(rig.path), tables=[KEY])


def test_a_range_does_not_skip_a_row_whose_key_is_damaged(rig: LmdbRig) -> None:
    overwrite(rig.backend.info().path, row_key(1, 0) + MARK, row_key(0, 0) + MARK)
    with pytest.raises(CorruptionError):
        rig.backend.range(KEY, row_key(1, 0), END, 0)


def test_a_range_does_not_pass_over_a_misplaced_page(rig: LmdbRig) -> None:
    rig.rebuild(rig.backend.defragment)
    path = Path(rig.backend.info().path)
    data = path.read_bytes()
    rows = rig.backend.range(KEY, row_key(5, 0), END, 0)
    key, value = next(row for row in rows if len(row[1]) == 300)
    source, target = (data.index(text) // PAGE * PAGE for text in (MARK, key + value))
    with path.open("r+b") as file:
        file.seek(target)
        file.write(data[source : source + PAGE])
    with pytest.raises(CorruptionError):
        rig.backend.range(KEY, b"", END, 0)


def test_deleting_a_damaged_row_is_fatal(rig: LmdbRig) -> None:
    overwrite(rig.backend.info().path, MARK, b"BALANCE=9000")
    rig.backend.delete(KEY, row_key(1, 0))
    with pytest.raises(CorruptionError, match="checksum"):
        rig.backend.close()


def test_defragmentation_does_not_hide_damage(rig: LmdbRig) -> None:
    overwrite(rig.backend.info().path, MARK, b"BALANCE=9000")
    rig.rebuild(rig.backend.defragment)
    scrub_pass(rig)
    assert [type(error) for error in rig.errors] == [CorruptionError]


TAMPERING: dict[str, Callable[..., object]] = {
    "has 0 rows": lambda txn, tables: txn.drop(tables[LEASE], delete=False),
    "were committed": lambda txn, tables: txn.delete(row_key(1, 0), db=tables[KEY]),
    "other rows": lambda txn, tables: txn.put(
        *checksums.seal([(row_key(1, 0), b"stale")])[0], db=tables[KEY]
    ),
    "manifest is missing": lambda txn, tables: txn.drop(tables[checksums.MANIFEST], delete=False),
}


@pytest.mark.parametrize("reason", TAMPERING)
def test_missing_and_stale_rows_are_noticed(rig: LmdbRig, reason: str) -> None:
    generation = rig.backend._stored_rows.generation
    with generation.env.begin(write=True) as txn:
        TAMPERING[reason](txn, generation.tables)
    scrub_pass(rig)
    (error,) = rig.errors
    assert isinstance(error, CorruptionError) and reason in str(error)
    with pytest.raises(CorruptionError, match=reason):
        rig.reopen()


@pytest.mark.parametrize("table", [*TABLES, checksums.MANIFEST])
def test_a_deleted_table_is_noticed(rig: LmdbRig, table: str) -> None:
    rig.close()
    with lmdb.open(str(rig.path / "00000001"), max_dbs=8) as env, env.begin(write=True) as txn:
        txn.drop(env.open_db(table.encode(), txn=txn))
    with pytest.raises(CorruptionError, match=r"missing|the tables"):
        rig.open()


def test_a_scrub_raises_no_false_alarm_under_writes(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "STEP_ROWS", 5)
    chance, turns = random.Random(4), iter(range(10_000))

    def write() -> None:
        if (turn := next(turns)) % 4 == 0 or chance.random() < 0.1:
            churn(rig, chance, 1)
        if turn == 7:
            assert rig.rebuild(rig.backend.defragment) is None

    for _ in range(2):
        progress = scrub_pass(rig, write)
        assert rig.errors == [] and len(progress) > 10 and progress[0] < 0.2
    rig.reopen()


def test_a_newer_format_is_not_damage(rig: LmdbRig, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(checksums, "FORMAT", checksums.FORMAT + 1)
        churn(rig, random.Random(5), 1)
    with pytest.raises(NewerFormat, match="format 3, but this release"):
        rig.reopen()


@pytest.mark.parametrize(("code", "kind"), [(errno.EIO, CorruptionError), (errno.ENOMEM, OSError)])
def test_only_an_unreadable_sector_is_damage(
    rig: LmdbRig, monkeypatch: pytest.MonkeyPatch, code: int, kind: type[Exception]
) -> None:
    def fail(*_: int) -> bytes:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "pread", fail)
    with pytest.raises(kind):
        rig.reopen()
