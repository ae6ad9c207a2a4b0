"""The overlay against a plain dict, with batches closed and stored at arbitrary points.

The disk may run ahead: it can have a batch's rows several steps before `stored` is called.
"""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from esker.mvcc.backend import KEY
from esker.mvcc.overlay import Batch, Overlay
from tests.examples import examples
from tests.memory_backend import MemoryRows

LEASE = "lease"
keys = st.integers(0, 9).map(lambda number: b"%d" % number)


class Disk(Overlay):
    """An overlay whose batches reach the disk when the test says so."""

    def __init__(self) -> None:
        self.disk = MemoryRows()
        self.closed: list[Batch] = []
        self.unreported = 0
        super().__init__(self.disk, (0, 0))

    def close_batch(self) -> None:
        self.closed.append(self._close_batch())

    def write_batch(self) -> None:
        self.disk.write(self.closed.pop(0))
        self.unreported += 1

    def report(self) -> None:
        self._stored(self.unreported)
        self.unreported = 0


class OverlayMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.overlay = Disk()
        self.rows: dict[str, dict[bytes, bytes]] = {KEY: {}, LEASE: {}}
        self.revision = 0

    @rule(key=keys, value=st.binary(max_size=2))
    def put(self, key: bytes, value: bytes) -> None:
        self.overlay.put(LEASE, key, value)
        self.rows[LEASE][key] = value

    @rule(key=keys)
    def delete(self, key: bytes) -> None:
        self.overlay.delete(LEASE, key)
        self.rows[LEASE].pop(key, None)

    @rule(count=st.integers(1, 3))
    def revise(self, count: int) -> None:
        for _ in range(count):
            self.revision += 1
            key = self.revision.to_bytes(17, "big")
            self.overlay.put(KEY, key, b"")
            self.rows[KEY][key] = b""

    @rule(first=st.integers(0, 20), count=st.integers(1, 4))
    def compact(self, first: int, count: int) -> None:
        dead = sorted(self.rows[KEY])[first : first + count]
        self.overlay.delete_many(KEY, dead)
        for key in dead:
            del self.rows[KEY][key]

    @rule()
    def close_batch(self) -> None:
        self.overlay.close_batch()

    @precondition(lambda self: self.overlay.closed)
    @rule()
    def write_batch(self) -> None:
        self.overlay.write_batch()

    @precondition(lambda self: self.overlay.unreported)
    @rule()
    def report(self) -> None:
        self.overlay.report()

    @rule(start=st.integers(0, 12), width=st.integers(0, 12), limit=st.integers(0, 5))
    def range(self, start: int, width: int, limit: int) -> None:
        for table, bounds in (
            (KEY, (start.to_bytes(17, "big"), (start + width).to_bytes(17, "big"))),
            (LEASE, (b"%d" % start, b"%d" % (start + width))),
        ):
            low, high = bounds
            wanted = [row for row in sorted(self.rows[table].items()) if low <= row[0] < high]
            assert self.overlay.range(table, low, high, limit) == wanted[: limit or None]

    @invariant()
    def all_rows_are_read(self) -> None:
        self.overlay.check_invariants()
        for table, rows in self.rows.items():
            assert self.overlay.range(table, b"", b"\xff", 0) == sorted(rows.items())
        requested = [b"%d" % number for number in range(10)]
        wanted = [self.rows[LEASE].get(key) for key in requested]
        assert [self.overlay.get(LEASE, key) for key in requested] == wanted
        assert self.overlay.get_many(LEASE, requested) == wanted


OverlayCase = OverlayMachine.TestCase
OverlayCase.settings = settings(max_examples=examples(40), stateful_step_count=40, deadline=None)
