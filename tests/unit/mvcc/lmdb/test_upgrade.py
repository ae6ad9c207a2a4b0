"""Databases that an earlier build wrote are upgraded when they are opened or installed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.checksums import FORMAT
from esker.mvcc.lmdb.files import verify
from esker.mvcc.lmdb.generations import Generations, current_file
from esker.mvcc.store import Store
from tests.old_formats import HASH_KV, LEASE_ID, VALUES, unpack
from tests.unit.mvcc.backends import Killed, LmdbRig, quick_folder


@pytest.fixture
def old() -> Iterator[Path]:
    with quick_folder() as folder:
        unpack("format-1", folder)
        yield folder


def check_upgraded(rig: LmdbRig) -> None:
    store = Store(rig.backend)
    list(store.restore())
    assert {kv.key: kv.value for kv in store.range(b"a", b"z").kvs} == VALUES
    assert store.leases == {b"leased": LEASE_ID}
    *_, hashed = store.hash_kv(rig.backend.snapshot())
    assert hashed is not None and hashed.hash == HASH_KV
    rig.close()
    file = verify(current_file(str(rig.path)))
    assert file.format == FORMAT and "auth_users" in file.tables


@pytest.mark.parametrize("crash_before", [None, "stage", "switch", "_remove_others"])
def test_a_data_directory_is_upgraded(old: Path, crash_before: str | None) -> None:
    def crash(*_: object) -> None:
        raise Killed

    if crash_before:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Killed):
            patch.setattr(Generations, crash_before, crash)
            LmdbRig(old / "data" / "member")
    rig = LmdbRig(old / "data" / "member")
    assert {path.name for path in rig.path.iterdir()} == {"CURRENT", "00000002"}
    check_upgraded(rig)


def test_a_snapshot_from_an_earlier_build_is_installed(old: Path) -> None:
    rig = LmdbRig(old / "new")
    assert rig.rebuild(lambda done: rig.backend.install(old / "backup.db", done)) is None
    check_upgraded(rig)


def test_an_invalid_row_is_not_upgraded(old: Path) -> None:
    path = Path(current_file(str(old / "data" / "member" / "backend")))
    damaged = path.read_bytes().replace(b"\0\0\0\5color", b"\0\0\1\5color")
    path.write_bytes(damaged)
    with pytest.raises(CorruptionError, match="invalid put record"):
        LmdbRig(old / "data" / "member")
    assert path.read_bytes() == damaged
