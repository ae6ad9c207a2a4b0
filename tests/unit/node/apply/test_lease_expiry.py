"""The times of leases on a leader: when a lease ends, how an election and a pause change that, and
when checkpoints are written.
"""

from __future__ import annotations

from bisect import bisect_left

import pytest

from esker.mvcc.steps import LongWork, finish, keys_in_slice
from esker.node.api.log_messages import LeaseCheckpoint, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.lease_expiry import SECOND, LeaseExpiry, Standing
from esker.node.apply.lessor import Lease
from esker.node.apply.requests import Request
from esker.protocol import errors
from esker.protocol.messages import (
    LeaseGrantRequest,
    RevisionResponse,
)
from tests.unit.node.apply_fixture import Machine, error_type

INTERVAL = 300 * SECOND


def leading(*leases: Lease, now: int = 0, extend: int = 0, burst_max: int = 750) -> LeaseExpiry:
    expiry = LeaseExpiry(checkpoint_ms=INTERVAL, burst_max=burst_max)
    finish(expiry.promote(leases, now, extend))
    expiry.check_invariants(lease.ID for lease in leases)
    return expiry


def ends(expiry: LeaseExpiry, step: int = 1) -> list[tuple[int, int]]:
    """Return (time, id) for each lease as it ends, on a leader that is never replaced."""
    found = []
    now = 0
    while len(found) < len(expiry):
        found += [(now, number) for number in expiry.expired(now, 10**6, 10**12)]
        now += step
    return found


@pytest.mark.parametrize("step", [1000, 250, 999])
def test_after_an_election_leases_end_at_a_limited_rate(step: int) -> None:
    """The limit holds for every second, wherever it begins."""
    leases = [Lease(number, 5 + number % 2) for number in range(1, 101)]
    expiry = leading(*leases, burst_max=10)
    when = sorted(at for at, _ in ends(expiry, step=50))
    for start in range(0, when[-1] + 1, step):
        within = bisect_left(when, start + 1000) - bisect_left(when, start)
        assert within <= 10 + 1, start
    assert when[0] == 5 * SECOND
    assert when[-1] <= 5 * SECOND + 10 * SECOND


def test_the_memory_of_very_many_leases_is_freed_in_steps() -> None:
    leases = [Lease(number, 600) for number in range(1, 5000)]
    freeing = leading(*leases).demote()
    assert len(list(freeing)) == len(leases) // keys_in_slice()
    assert list(leading(*leases[:9]).demote()) == []


def test_a_new_leader_enters_the_leases_in_steps() -> None:
    """Grants and revokes between two steps count."""
    expiry = LeaseExpiry(checkpoint_ms=INTERVAL)
    leases = [Lease(number, 600) for number in range(1, 2000)]
    work = LongWork(expiry.promote(leases, 0, 0))
    assert not work.do_slice()
    assert not expiry.leading
    expiry.granted(Lease(5000, 2), now=0)
    for number in (1, 1999):
        expiry.revoked(number)
    expiry.granted(Lease(1999, 3), now=0)
    slices = 2
    while not work.do_slice():
        slices += 1
    assert slices >= len(leases) // keys_in_slice()
    assert expiry.leading
    assert (expiry.remaining(5000, 0), expiry.remaining(1999, 0)) == (2, 3)
    expiry.check_invariants([*range(2, 2000), 5000])


# -- checkpoints


def test_only_long_leases_are_checkpointed_once_per_interval() -> None:
    expiry = leading(Lease(7, 3600), Lease(8, 300))
    expiry.granted(Lease(9, 400), now=1000)
    assert expiry.checkpoints(INTERVAL - 1, 10) == []
    assert expiry.checkpoints(INTERVAL, 10) == [LeaseCheckpoint(7, 3300)]
    assert expiry.checkpoints(INTERVAL + 1000, 10) == [LeaseCheckpoint(9, 100)]
    assert expiry.checkpoints(2 * INTERVAL, 10) == [LeaseCheckpoint(7, 3000)]
    expiry.check_invariants([7, 8, 9])


def test_the_number_of_checkpoints_in_one_call_is_limited() -> None:
    expiry = leading(*[Lease(number, 3600) for number in range(1, 26)])
    assert [len(expiry.checkpoints(INTERVAL, 10)) for _ in range(4)] == [10, 10, 5, 0]


def test_a_lease_that_was_just_renewed_needs_no_checkpoint() -> None:
    expiry = leading(Lease(7, 3600))
    expiry.renew(7, INTERVAL)
    assert expiry.checkpoints(INTERVAL, 10) == []
    assert expiry.renew(7, INTERVAL) == 3600


def test_a_renewal_waits_until_the_log_has_taken_the_checkpoint_back() -> None:
    expiry = leading(Lease(7, 3600))
    expiry.checkpoints(INTERVAL, 10)
    assert expiry.standing(7, INTERVAL) is Standing.CHECKPOINTED
    assert expiry.renew(7, INTERVAL) is None
    written = expiry.written(7)
    expiry.checkpoints(2 * INTERVAL, 10)
    expiry.cleared(7, written)
    assert expiry.standing(7, 2 * INTERVAL) is Standing.CHECKPOINTED, (
        "a later checkpoint was written in between"
    )
    expiry.cleared(7, expiry.written(7))
    assert expiry.renew(7, 2 * INTERVAL) == 3600
    expiry.cleared(8, 1)
    assert expiry.written(8) == 0


def test_checkpoints_can_be_off() -> None:
    expiry = LeaseExpiry(checkpoint_ms=0)
    finish(expiry.promote([Lease(7, 3600)], 0, 0))
    assert expiry.checkpoints(3000 * SECOND, 10) == []


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    machine.apply(LeaseGrantRequest(3600, 7))
    machine.put(b"b", lease=7)
    machine.put(b"a", lease=7)
    return machine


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
