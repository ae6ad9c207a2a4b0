"""Lease expiry on the leader, renewal through any member, and both across leader changes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.lease.renewal import (
    BATCH_MAX,
    Renewal,
    Renewed,
    RenewedNow,
    TimeToLiveReply,
    TimeToLiveRequest,
)
from esker.node.net.peer_rpc import PeerMethod
from esker.protocol import errors
from esker.protocol.messages import LeaseGrantRequest, LeaseRevokeRequest
from esker.raft.net.transport import CallFailed, PeerUnavailable
from tests.unit.node.lease_fixture import OTHER, OWN, FakeServer
from tests.waiting import turns


@pytest.fixture
async def server() -> FakeServer:
    return FakeServer()


# -- expiry


@pytest.mark.parametrize(
    ("unapplied", "affected"),
    [
        ([LeaseRevokeRequest(7), LeaseGrantRequest(600, 7)], [8]),
        ([LeaseExpireRequest(7, 1), LeaseGrantRequest(600, 7)], [8]),
        ([LeaseGrantRequest(600, 7), LeaseRevokeRequest(8)], [7, 8]),
    ],
)
async def test_a_reused_id_is_neither_shortened_nor_expired(
    server: FakeServer, unapplied: list[Any], affected: list[int]
) -> None:
    server.lead()
    server.lessor.grant(7, 15)
    server.lessor.grant(8, 15)
    server.proposed = [(request, None) for request in unapplied]
    server.pass_time(16)
    server.confirm()
    shortened, *expired = (request for request, _ in server.proposed[len(unapplied) :])
    assert [each.ID for each in shortened.checkpoints] == affected
    assert [each.ID for each in expired] == affected


async def test_a_late_renewal_clears_no_checkpoint_of_the_next_lease(server: FakeServer) -> None:
    server.lead()
    server.lessor.grant(7, 60)
    server.pass_time(11)
    server.apply()
    renewal = asyncio.create_task(server.leases.clock.renew(7))
    await turns()
    server.lessor.revoke(7)
    server.lessor.grant(7, 60)
    server.apply()
    await renewal
    server.pass_time(11)
    server.apply()
    assert server.leases.clock.renew_now(7) is None, "the new checkpoint must be cleared first"


async def test_without_proof_nothing_is_revoked(server: FakeServer) -> None:
    server.lead()
    server.lessor.grant(7, 2)
    server.pass_time(2.6)
    server.confirm(errors.RequestTimedOut())
    assert server.proposed == []
    server.pass_time(7.5)
    server.confirm()
    assert [request.ID for request, _ in server.proposed] == [7]


async def test_a_proof_of_another_term_does_not_count(server: FakeServer) -> None:
    """The leader pauses. Another member is elected, and confirms the old leader's read."""
    server.lead()
    server.lessor.grant(7, 2)
    server.pass_time(2.6)
    server.follow()
    server.confirm()
    assert server.proposed == []
    server.pass_time(2.6)
    server.lead(term=3)
    server.confirm()
    assert server.proposed == []
    assert server.leases.clock.expiry.remaining(7, int(server.now * 1000)) == 3


async def test_failed_revokes_are_retried(server: FakeServer) -> None:
    def reject(request: Any, done: Any) -> None:
        done(errors.TooManyRequests())

    server.lead()
    for number in range(1, 501):
        server.lessor.grant(number, 2)
    server.pass_time(2.6)
    kept, server.propose_now = server.propose_now, reject  # type: ignore[method-assign]
    server.confirm()
    assert server.leases.clock.expired_total == 0
    server.propose_now = kept  # type: ignore[method-assign]
    server.pass_time(7.5)
    server.confirm()
    assert len(server.proposed) == 100


async def test_new_leader_loads_many_leases_in_slices(server: FakeServer) -> None:
    """The loading time does not count against the leases."""
    for number in range(1, 3001):
        server.lessor.grant(number, 10)
    server.lead()
    clock, slices = server.leases.clock, 1
    while not clock.expiry.leading:
        server.pass_time(0.1)
        await asyncio.sleep(0)
        slices += 1
    assert slices > 3
    assert clock.expiry.remaining(1, clock.now()) == 11


# -- pauses


async def test_a_leader_that_was_replaced_during_a_pause_renews_no_lease(
    server: FakeServer,
) -> None:
    server.lead()
    server.lessor.grant(7, 5)
    server.pass_time(1.0)
    server.now += 60
    renewal = asyncio.create_task(server.leases.renew([7]))
    await turns()
    server.peer_rpc.responses = [Renewed([5])]
    server.follow()
    server.confirm()
    assert await renewal == [5]
    assert server.peer_rpc.calls == [(OTHER, PeerMethod.LEASE_RENEW, Renewal([7]))]
    assert server.leases.clock.renewed_total == 0


# -- renewals


async def test_a_renewal_of_an_unknown_lease_waits_for_all_committed_entries(
    server: FakeServer,
) -> None:
    server.lead()
    renewal = asyncio.create_task(server.leases.renew([7, 8]))
    await turns()
    server.lessor.grant(7, 30)
    server.confirm()
    await turns()
    server.confirm()
    assert await renewal == [30, 0]


async def test_renewal_times_out_without_a_leader(
    server: FakeServer,
) -> None:
    server.request_timeout = 0.02
    server.follow(leader=0)
    with pytest.raises(errors.NoLeader):
        await server.leases.renew([7])
    server.leader = OTHER
    server.peer_rpc.responses = [PeerUnavailable("gone")]
    with pytest.raises(errors.RequestTimedOut):
        await server.leases.time_left(7)


async def test_renewal_waits_for_the_new_leaders_clock(server: FakeServer) -> None:
    server.lessor.grant(7, 10)
    server.leader = OWN
    server.leases.clock.role_changed(True, 2)
    renewal = asyncio.create_task(server.leases.renew([7]))
    await turns()
    assert not renewal.done()
    server.leases.clock.term_applied(2)
    assert await renewal == [10]


async def test_renewals_share_an_rpc_and_only_a_doubtful_lease_gets_its_own(
    server: FakeServer,
) -> None:
    server.follow()
    server.peer_rpc.ttls_now = {7: 70, 8: 80, 9: 90}
    server.peer_rpc.responses = [Renewed([0])]
    ttls = await asyncio.gather(*map(server.leases.renew, ([7], [5], [9, 8])))
    assert ttls == [[70], [0], [90, 80]]
    assert server.peer_rpc.calls == [
        (OTHER, PeerMethod.LEASE_RENEW_NOW, Renewal([7, 5, 9, 8])),
        (OTHER, PeerMethod.LEASE_RENEW, Renewal([5])),
    ]


async def test_a_shared_rpc_has_a_maximum_size(server: FakeServer) -> None:
    server.follow()
    server.peer_rpc.ttls_now = {7: 70}
    ttls = await asyncio.gather(*[server.leases.renew([7]) for _ in range(BATCH_MAX + 2)])
    assert ttls == [[70]] * (BATCH_MAX + 2)
    assert [len(request.IDs) for _, _, request in server.peer_rpc.calls] == [BATCH_MAX, 2]


async def test_a_renewal_survives_the_client_that_was_to_send_it(server: FakeServer) -> None:
    server.follow()
    server.peer_rpc.ttls_now = {7: 70, 8: 80}
    server.peer_rpc.responses = [Renewed([80])]
    first, second = (asyncio.create_task(server.leases.renew([number])) for number in (7, 8))
    await turns(1)
    first.cancel()
    assert await second == [80]
    assert await server.leases.renew([7]) == [70]


async def test_a_shared_rpc_renews_only_live_leases_on_the_leader(server: FakeServer) -> None:
    renew = server.peer_rpc.handlers[PeerMethod.LEASE_RENEW_NOW]
    server.lessor.grant(8, 10)
    assert await renew(Renewal([8])) == RenewedNow([None])
    server.lead()
    server.lessor.grant(7, 2)
    server.pass_time(2.6)
    assert await renew(Renewal([7, 8, 9])) == RenewedNow([None, 10, None])


# -- checkpoints


async def test_checkpoint_in_flight_is_cleared_too(server: FakeServer) -> None:
    """The log gets the checkpoint, then the entry that clears it. Without the second entry, the
    next leader would give the lease less than its TTL.
    """
    server.lead()
    server.lessor.grant(7, 60)
    server.pass_time(10.6)
    renewal = asyncio.create_task(server.leases.renew([7]))
    await turns()
    kinds = [request.checkpoints[0].remaining_ttl for request, _ in server.proposed]
    assert kinds == [50, 0]
    server.apply()
    server.apply()
    assert await renewal == [60]


# -- RPCs from peers


async def test_only_the_leader_serves_lease_rpcs(server: FakeServer) -> None:
    renew = server.peer_rpc.handlers[PeerMethod.LEASE_RENEW]
    left = server.peer_rpc.handlers[PeerMethod.LEASE_TIME_TO_LIVE]
    with pytest.raises(CallFailed, match="NotLeader"):
        await renew(Renewal([7]))
    with pytest.raises(CallFailed):
        await left(TimeToLiveRequest(7))
    server.lead()
    server.lessor.grant(7, 10)
    assert await renew(Renewal([7, 7])) == Renewed([10, 10])
    pending = asyncio.create_task(left(TimeToLiveRequest(7)))
    await turns()
    server.confirm()
    assert await pending == TimeToLiveReply(10, 10)


async def test_failed_proofs_do_not_use_up_the_revokes_in_flight(server: FakeServer) -> None:
    server.lead()
    for number in range(1, 241):
        server.lessor.grant(number, 2)
    server.pass_time(2.6)
    server.confirm(errors.RequestTimedOut())
    server.pass_time(0.5)
    server.confirm()
    assert len(server.proposed) == 100
