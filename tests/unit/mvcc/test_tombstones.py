"""Which tombstones are exempt from the quota, and how well their size is estimated."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, islice
from pathlib import Path
from random import Random

import lmdb
import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.lmdb.checksums import seal
from esker.mvcc.record import encode_tombstone
from esker.mvcc.restore import IndexRestore
from esker.mvcc.revision import tombstone_key
from esker.mvcc.tombstones import Tombstones
from esker.protocol.messages import DeleteRangeRequest
from tests.unit.node.apply_fixture import Machine

KEYS = [b"key/%d" % number * (1 + number % 9) for number in range(300)]


def after_a_restart(machine: Machine) -> Tombstones:
    restore = IndexRestore()
    restore.add(machine.store.backend.range(KEY, b"\0", b"\xff", 0))
    return restore.index.tombstones


def test_a_mass_delete_is_exempt_until_it_is_compacted() -> None:
    machine = Machine()
    index = machine.store.index
    for key in KEYS:
        machine.put(key)
    machine.apply(DeleteRangeRequest(b"\0", b"\0"))
    size = index.tombstones.stored
    assert size > sum(map(len, KEYS))
    for undone in ([], KEYS[:100], KEYS[100:]):
        for key in undone:
            machine.put(key)
        assert index.tombstones.exempt == after_a_restart(machine).exempt == size
    index.compact(machine.store.current_rev, 10 * len(KEYS))
    assert index.tombstones.stored == index.tombstones.exempt == 0


@pytest.mark.parametrize("keys", [KEYS, [b"lock"] * 300])
def test_a_queue_is_not_exempt(keys: list[bytes]) -> None:
    machine = Machine()
    for key in keys:
        machine.put(key)
        machine.apply(DeleteRangeRequest(key))
    for tombstones in (machine.store.index.tombstones, after_a_restart(machine)):
        assert tombstones.exempt < 0.03 * tombstones.stored


@pytest.mark.parametrize(
    "lengths",
    [[8], [1100], [2100], [105, 1975], Random(0).choices(range(3000), k=999)],
)
def test_the_size_is_that_of_the_pages(lengths: Sequence[int], tmp_path: Path) -> None:
    keys, tombstones = list(map(bytes, islice(cycle(lengths), 5000))), Tombstones()
    rows = [(tombstone_key(2, sub), encode_tombstone(key)) for sub, key in enumerate(keys)]
    with lmdb.open(str(tmp_path), map_size=1 << 30, sync=False) as database:
        with database.begin(write=True) as txn:
            txn.cursor().putmulti(seal(rows), append=True)
        found = database.stat()
    if found["psize"] != 4096:
        pytest.skip("the estimate is for pages of 4 KiB")
    for key in keys:
        tombstones.key_deleted(key)
    pages = found["branch_pages"] + found["leaf_pages"] + found["overflow_pages"]
    assert tombstones.stored == pytest.approx(4096 * pages, rel=0.03)
