"""Lessor: leases and their keys, rows, restarts, and the checkpoints that leaders write."""

from __future__ import annotations

import pytest

from esker.mvcc.steps import finish
from esker.mvcc.txn import LeaseChange
from esker.node.api import errors
from esker.node.api.log_messages import LeaseCheckpoint, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    LeaseGrantRequest,
    LeaseRevokeResponse,
    RevisionResponse,
)
from esker.node.apply.lessor import Lease, Lessor
from esker.node.apply.requests import Request
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.history import events_between
from tests.unit.node.apply_fixture import Machine, error_type

INT64_MAX = 2**63 - 1


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend()


@pytest.fixture
def lessor(backend: MemoryBackend) -> Lessor:
    return Lessor(backend)


def test_an_id_is_granted_once(lessor: Lessor) -> None:
    lessor.grant(1, 10)
    with pytest.raises(errors.LeaseExists):
        lessor.grant(1, 5)
    assert [each.ID for each in lessor.all()] == [1]


@pytest.mark.parametrize("number", [1, -1, INT64_MAX, -INT64_MAX - 1])
def test_every_id_but_zero_survives_a_restart(backend: MemoryBackend, number: int) -> None:
    """Members once disagreed about negative ids."""
    Lessor(backend).grant(number, 30)
    again = Lessor(backend)
    again.restore([(b"a", number)])
    assert [each.ID for each in again.all()] == [number]
    assert again.get(number) == Lease(number, 30, keys={b"a"})


def test_keys_follow_the_stores_changes(lessor: Lessor) -> None:
    lessor.grant(7, 10)
    lessor.grant(8, 10)
    lessor.follow([LeaseChange(b"b", 0, 7), LeaseChange(b"a", 0, 7)])
    assert sorted(lessor.attached(7)) == [b"a", b"b"]
    lessor.follow([LeaseChange(b"a", 7, 8), LeaseChange(b"b", 7, 0)])
    assert (lessor.attached(7), lessor.attached(8)) == ([], [b"a"])
    lessor.check_invariants({b"a": 8})
    with pytest.raises(AssertionError):
        lessor.check_invariants({b"a": 7})


def test_a_lease_that_does_not_exist(lessor: Lessor) -> None:
    assert not lessor.exists(8)
    with pytest.raises(errors.LeaseNotFound):
        lessor.get(8)
    with pytest.raises(errors.LeaseNotFound):
        lessor.attached(8)


def test_leases_soonest_first(lessor: Lessor) -> None:
    for number, ttl in ((3, 10), (1, 20), (2, 10), (-4, 5)):
        lessor.grant(number, ttl)
    assert finish(lessor.soonest_first()) == [-4, 2, 3, 1]


def test_a_lease_is_revoked_after_its_keys_were_deleted(
    backend: MemoryBackend, lessor: Lessor
) -> None:
    lessor.grant(7, 10)
    lessor.follow([LeaseChange(b"a", 0, 7)])
    with pytest.raises(AssertionError):
        lessor.revoke(7)
    lessor.grant(8, 10)
    lessor.revoke(8)
    assert not lessor.exists(8)
    again = Lessor(backend)
    again.restore([(b"a", 8)])
    assert not again.exists(8)


def test_restore_replaces_the_leases_in_memory(lessor: Lessor) -> None:
    lessor.grant(7, 10)
    lessor.follow([LeaseChange(b"a", 0, 7)])
    lessor.restore([])
    assert lessor.attached(7) == []


def test_observers_are_notified_of_every_grant_and_revoke(lessor: Lessor) -> None:
    granted: list[Lease] = []
    revoked: list[int] = []
    lessor.grant_observers.append(granted.append)
    lessor.revoke_observers.append(revoked.append)
    lease = lessor.grant(7, 10)
    lessor.revoke(7)
    assert (granted, revoked) == ([lease], [7])


# -- requests of a leader; the term of the machine is 1


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    machine.apply(LeaseGrantRequest(3600, 7))
    machine.put(b"b", lease=7)
    machine.put(b"a", lease=7)
    return machine


def test_an_expired_lease_is_deleted_like_a_revoked_one(machine: Machine) -> None:
    assert machine.apply(LeaseExpireRequest(7, 1)) == LeaseRevokeResponse(4)
    events = events_between(machine.store, 4, 5)
    assert [event.kv.key for event in events] == [b"a", b"b"], "one revision, ascending keys"
    assert error_type(machine.apply(LeaseExpireRequest(7, 1))) is errors.LeaseNotFound
    machine.check()


@pytest.mark.parametrize("term", [0, 2])
def test_requests_of_another_term_have_no_effect(machine: Machine, term: int) -> None:
    requests: list[Request] = [
        LeaseExpireRequest(7, term),
        LeaseCheckpointRequest([LeaseCheckpoint(7, 5)], term),
    ]
    for request in requests:
        for decoded in (True, False):
            assert error_type(machine.apply(request, decoded=decoded)) is errors.NotLeader
    assert machine.lessor.get(7).remaining_ttl == 0
    assert machine.keys() == [b"a", b"b"]


def test_a_checkpoint_outlives_a_restart_and_a_renewal_takes_it_back(machine: Machine) -> None:
    checkpoints = [LeaseCheckpoint(7, 40), LeaseCheckpoint(8, 1)]
    assert machine.apply(LeaseCheckpointRequest(checkpoints, 1)) == RevisionResponse(3)
    machine.backend.force_commit()
    again = Machine(machine.backend.crash())
    assert again.lessor.get(7).remaining_ttl == 40
    assert not again.lessor.exists(8), "a checkpoint granted a lease"
    again.apply(LeaseCheckpointRequest([LeaseCheckpoint(7)], 1))
    assert again.lessor.get(7).remaining_ttl == 0
    again.apply(LeaseCheckpointRequest([LeaseCheckpoint(7, 4000)], 1))
    assert again.lessor.get(7).remaining_ttl == 3600, "more than was granted"


def test_no_lease_ends_while_the_store_may_be_corrupt(machine: Machine) -> None:
    machine.apply(AlarmRequest(AlarmAction.ACTIVATE, 1, AlarmType.CORRUPT))
    assert error_type(machine.apply(LeaseExpireRequest(7, 1))) is errors.Corrupt
    assert machine.keys() == [b"a", b"b"]
