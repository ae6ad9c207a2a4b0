"""Which requests a member rejects or delays before it proposes them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.apply.requests import Identity
from esker.node.replication import admission
from esker.node.replication.admission import Admission, Pacing, check_reach
from esker.node.replication.quota import Quota
from esker.node.replication.window import WriteWindow
from esker.node.runtime.callbacks import Cancel
from esker.protocol import messages as m
from esker.protocol.errors import (
    NoSpace,
    PermissionDenied,
    TooManyOps,
    TooManyRequests,
)
from tests.unit.node.apply_fixture import Machine, range_op

EVERYTHING = b"\0", b"\0"
KEYS = 50
REPEATED = 20


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    """b"00" to b"49", the odd ones deleted; 20 keys may be looked at again."""
    monkeypatch.setattr(admission, "SCANS_MAX", 1)
    monkeypatch.setattr(admission, "REPEATED_KEYS_MAX", REPEATED)
    machine = Machine()
    for number in range(KEYS):
        machine.put(b"%02d" % number)
    for number in range(1, KEYS, 2):
        machine.apply(m.DeleteRangeRequest(b"%02d" % number))
    return machine


def new_admission(
    machine: Machine, used_bytes: int = 0, quota: int = 1000, pacing: Pacing | None = None
) -> Admission:
    backend = SimpleNamespace(size=lambda: BackendSize(10_000, used_bytes), pending_bytes=lambda: 0)
    replica: Any = SimpleNamespace(
        store=machine.store,
        applier=machine.applier,
        backend=backend,
        installing=False,
        index_observers=[],
    )
    return Admission(replica, Quota(quota, machine.applier.quota), txn_ops_max=3, pacing=pacing)


@pytest.mark.parametrize(("used", "commits"), [(100, 0), (500, 1), (900, 0)])
def test_pending_writes_are_committed_if_they_might_not_fit(machine, used, commits) -> None:
    replica = new_admission(machine, used)._replica
    replica.backend.pending_bytes, replica.backend.force_commit = lambda: 300, Mock()
    replica.compactor = SimpleNamespace(idle=True)
    machine.put(b"key")
    replica.index_observers[0](1)
    assert replica.backend.force_commit.call_count == commits


# -- all checks


def test_a_full_database_rejects_only_requests_that_add_to_it(machine: Machine) -> None:
    full = new_admission(machine, 743)
    rejected: list[bool] = []
    full.full_observers.append(lambda needed: rejected.append(True))
    assert full.admit(m.PutRequest(b"k")) is not None
    assert full.admit(m.LeaseGrantRequest(5, 5)) is None
    assert rejected == [True]
    larger = new_admission(machine, 5000)
    assert isinstance(larger.admit(m.LeaseGrantRequest(5, 5)), NoSpace)
    assert larger.admit(m.DeleteRangeRequest(b"a")) is None
    assert larger.admit(m.TxnRequest()) is None


@pytest.mark.parametrize(
    ("used", "history", "size", "first", "second"),
    [
        (90, 80, 1, type(None), type(None)),  # It fits.
        (97, 0.5, 1, type(None), type(None)),  # Waiting would free next to nothing.
        (97, 50, 0.1, float, type(None)),
        (97, 50, 5, float, TooManyRequests),  # It fits after a compaction.
        (97, 1.5, 5, NoSpace, NoSpace),
    ],
)
def test_a_write_waits_only_if_room_is_short_and_compaction_would_help(
    machine: Machine, *, used: float, history: float, size: float, first: type, second: type
) -> None:
    percent = 10_000
    delays: list[float] = []
    pacing = Pacing(10, lambda: int(history * percent), delays.append)
    admit = new_admission(machine, int(used * percent), 100 * percent, pacing).admit
    request = m.PutRequest(b"k", bytes(int(size * percent)))
    assert (type(admit(request)), type(admit(request, waited=True))) == (first, second)
    assert len(delays) == (first is float)


def test_a_write_without_permission_does_not_raise_the_alarm(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.put(b"large", bytes(900))
    monkeypatch.setattr(machine.applier.auth, "allows", lambda user, request: user == "owner")
    full = new_admission(machine)
    needed: list[int] = []
    full.full_observers.append(needed.append)
    request = m.PutRequest(b"large", ignore_value=True)
    assert isinstance(full.admit(request, Identity("stranger", 1)), PermissionDenied)
    assert isinstance(full.admit(request, Identity("owner", 1)), NoSpace)
    assert needed == [256 + 905]


# -- reach


def compare(key: bytes, range_end: bytes = b"") -> m.Compare:
    return m.Compare(target=m.CompareTarget.VERSION, key=key, range_end=range_end)


def allowed(machine: Machine, request: m.TxnRequest) -> bool:
    try:
        check_reach(machine.store, request)
    except TooManyOps:
        return False
    return True


def test_some_keys_may_be_looked_at_again(machine: Machine) -> None:
    again = [compare(b"%02d" % number, b"%02d" % (number + 10)) for number in (0, 20)]
    assert allowed(machine, m.TxnRequest([compare(*EVERYTHING), *again]))
    assert not allowed(machine, m.TxnRequest([compare(*EVERYTHING), *again, compare(b"49", b"5")]))


def test_a_large_prefix_may_be_compared_and_then_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "REPEATED_KEYS_MAX", 0)
    machine = Machine()
    machine.put(b"a")
    assert allowed(machine, m.TxnRequest([compare(*EVERYTHING)] * 2, [range_op(*EVERYTHING)]))
    assert not allowed(machine, m.TxnRequest([compare(*EVERYTHING)] * 9))


def test_the_path_that_looks_at_most_decides(machine: Machine) -> None:
    nested = m.RequestOp(request_txn=m.TxnRequest([compare(*EVERYTHING)]))
    assert allowed(machine, m.TxnRequest(success=[nested], failure=[nested]))
    assert not allowed(machine, m.TxnRequest([compare(*EVERYTHING)], failure=[nested]))
    assert not allowed(machine, m.TxnRequest(success=[nested, nested]))


@pytest.mark.parametrize(
    ("fields", "may"),
    [
        ({}, False),
        ({"count_only": True}, True),
        ({"limit": 10}, True),
        ({"limit": 11}, False),
        ({"limit": 10, "sort_order": 2}, False),
        ({"limit": 10, "min_mod_revision": 3}, False),
        ({"limit": 10, "revision": 20}, False),
        ({"count_only": True, "revision": 20}, False),
    ],
)
def test_a_range_counts_as_far_as_it_reads(
    machine: Machine, fields: dict[str, Any], may: bool
) -> None:
    ranges = [range_op(*EVERYTHING, **fields)] * 2
    assert allowed(machine, m.TxnRequest([compare(*EVERYTHING)], ranges)) == may


# -- the write window, of which a write takes its size until `applied` is called


class Writes:
    def __init__(self) -> None:
        self.in_flight = 100
        self.window = WriteWindow(lambda: self.in_flight >= 100)
        self.started: list[str] = []
        self.failed: list[str] = []

    def add(self, name: str, size: int, deadline: float = 10) -> Cancel:
        def resume(error: object) -> None:
            assert error is None or isinstance(error, TooManyRequests)
            (self.failed if error else self.started).append(name)
            self.in_flight += 0 if error else size

        assert self.window.must_wait()
        return self.window.wait(size, deadline, resume)

    def applied(self) -> None:
        self.in_flight = 0
        self.window.advance()


def test_small_writes_go_first_and_one_larger_than_the_window_gets_its_turn() -> None:
    writes = Writes()
    for name, size in (("huge", 1000), ("a", 60), ("b", 60), ("c", 60), ("small", 1)):
        writes.add(name, size)
    writes.applied()
    assert writes.started == ["small", "a", "b"]
    writes.applied()
    assert writes.started[3:] == ["c", "huge"]


def test_a_canceled_or_expired_write_never_starts() -> None:
    writes = Writes()
    writes.add("expired", 1, deadline=1)
    cancel = writes.add("canceled", 1)
    cancel_late = writes.add("kept", 1)
    cancel()
    writes.window.expire(1)
    writes.applied()
    cancel_late()
    assert (writes.started, writes.failed) == (["kept"], ["canceled", "expired"])
    assert not writes.window.must_wait()
