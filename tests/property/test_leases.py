"""Leases on a simulated clock, checked against what clients know: their last keep-alive.

There is one log, and the leader changes. Proposals are applied late, under another leader, or
never. Members restart and pause. A lease renewed less than a TTL ago must exist, and an abandoned
one must expire within a known time.
"""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from esker.mvcc.steps import Steps
from esker.node.api.log_messages import LeaseCheckpoint, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.lease_expiry import SECOND, LeaseExpiry, Standing
from esker.node.apply.requests import Request
from esker.protocol.errors import ApplyError, LeaseExists, NotLeader
from esker.protocol.messages import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from tests.unit.node.apply_fixture import Machine

SCAN = 500
EXTEND = 1 * SECOND
RETRY = 7 * SECOND
CHECKPOINT = 2 * SECOND
BURST_MAX = 2
TTL_MAX = 5
IDS = st.sampled_from([1, 2**63 - 1, -(2**63)])
KEYS = st.sampled_from([b"a", b"b"])


class Leases(RuleBasedStateMachine):
    """`renewed` maps each lease to when its client last learned that it had its full TTL.

    The leader's clock stops during pauses. `stood` is the total time stopped, and `entered` is the
    part of it during which a new leader took over the leases.
    """

    def __init__(self) -> None:
        super().__init__()
        self.machine = Machine()
        self.now = self.scanned = self.stood = self.entered = 0
        self.term = 0
        self.renewed: dict[int, int] = {}
        self.in_flight: list[Request] = []
        self.elect()
        self.promote()
        for number, ttl in ((1, 2), (2**63 - 1, 3), (-(2**63), TTL_MAX)):
            self.grant(number, ttl)

    @property
    def clock(self) -> int:
        return self.now - self.stood

    # -- the log

    def apply(self, request: Request) -> object:
        self.machine.term = self.term
        result = self.machine.apply(request)
        if isinstance(request, LeaseExpireRequest) and not isinstance(result, ApplyError):
            self.gone(request.ID)
        return result

    def gone(self, number: int) -> None:
        ttl = self.ttls.pop(number)
        assert self.now >= self.renewed.pop(number) + ttl * SECOND, "a live lease was revoked"

    def elect(self) -> None:
        self.term += 1
        self.leads = False
        self.promotion: Steps[None] | None = None
        self.expiry = LeaseExpiry(checkpoint_ms=CHECKPOINT, burst_max=BURST_MAX)
        self.ttls = {lease.ID: lease.TTL for lease in self.machine.lessor.all()}
        lessor, expiry = self.machine.lessor, self.expiry
        lessor.grant_observers[:] = [lambda lease: expiry.granted(lease, self.clock)]
        lessor.revoke_observers[:] = [expiry.revoked]

    # -- clients

    @rule(number=IDS, ttl=st.integers(1, TTL_MAX))
    def grant(self, number: int, ttl: int) -> None:
        result = self.apply(LeaseGrantRequest(ttl, number))
        if number in self.ttls:
            assert isinstance(result, LeaseExists)
        else:
            self.ttls[number] = ttl
            self.renewed[number] = self.now
            self.in_flight = [each for each in self.in_flight if self.may_follow(each, number)]

    def may_follow(self, request: Request, granted: int) -> bool:
        """`LeaseClock` appends nothing about a lease behind a grant that reuses its ID."""
        assert isinstance(request, LeaseExpireRequest | LeaseCheckpointRequest)
        leases = [request] if isinstance(request, LeaseExpireRequest) else request.checkpoints
        return request.term != self.term or all(granted != each.ID for each in leases)

    @precondition(lambda self: self.leads or self.promotion)
    @rule(number=IDS)
    def renew(self, number: int) -> None:
        standing = self.expiry.standing(number, self.clock)
        if standing is Standing.CHECKPOINTED:
            assert self.expiry.renew(number, self.clock) is None
            written = self.expiry.written(number)
            self.apply(LeaseCheckpointRequest([LeaseCheckpoint(number)], self.term))
            self.expiry.cleared(number, written)
            standing = self.expiry.standing(number, self.clock)
        ttl = self.expiry.renew(number, self.clock)
        assert ttl == (self.ttls[number] if standing is Standing.LIVE else None)
        if ttl is not None:
            self.renewed[number] = self.now
            assert self.expiry.remaining(number, self.clock) == ttl

    @rule(number=IDS, key=KEYS, what=st.sampled_from(["revoke", "delete", "put", "put", "detach"]))
    def write(self, number: int, key: bytes, what: str) -> None:
        known = number in self.ttls
        match what:
            case "revoke":
                result = self.apply(LeaseRevokeRequest(number))
                assert isinstance(result, ApplyError) == (not known)
                self.ttls.pop(number, None)
                self.renewed.pop(number, None)
            case "delete":
                self.apply(DeleteRangeRequest(key))
            case "detach":
                self.apply(PutRequest(key))
            case "put":
                result = self.apply(PutRequest(key, b"", number))
                assert isinstance(result, ApplyError) == (not known)

    # -- leaders

    @precondition(lambda self: not self.leads)
    @rule(steps=st.integers(1, 9))
    def promote(self, steps: int = 9) -> None:
        """Take over some leases. Other requests may arrive before the next batch."""
        if self.promotion is None:
            self.begun = self.clock
            self.promotion = self.expiry.promote(self.machine.lessor.all(), self.begun, EXTEND)
        for _ in range(steps):
            if next(self.promotion, None) is None:
                self.leads, self.promotion = True, None
                self.entered += self.clock - self.begun
                self.stood += self.clock - self.begun
                self.scanned = self.now
                return

    @rule(restart=st.booleans(), immediately=st.booleans())
    def change_leader(self, restart: bool, immediately: bool) -> None:
        """The old leader's proposals may still arrive during its successor's term."""
        self.expiry.demote()
        self.expiry.check_invariants([])
        if restart:
            self.machine.backend.force_commit()
            self.machine = Machine(self.machine.backend)
        self.elect()
        if immediately:
            self.promote()

    @precondition(lambda self: self.in_flight)
    @rule(place=st.integers(0, 2), kept=st.booleans())
    def arrive(self, place: int, kept: bool) -> None:
        """Apply or lose one pending proposal."""
        if place < len(self.in_flight):
            request = self.in_flight.pop(place)
            if kept:
                assert isinstance(request, LeaseExpireRequest | LeaseCheckpointRequest)
                void = isinstance(self.apply(request), NotLeader)
                assert void == (request.term != self.term)

    # -- time

    @rule(ms=st.integers(0, 4 * SECOND))
    def advance(self, ms: int) -> None:
        """Let time pass, scan by scan. The proposals of the scans are pending."""
        until = self.now + ms
        while self.scanned + SCAN <= until:
            self.now = self.scanned = self.scanned + SCAN
            self.in_flight += self.scan()
        self.now = until

    @rule(ms=st.integers(2 * SCAN, 30 * SECOND))
    def stop_for_a_while(self, ms: int) -> None:
        """Pause the leader. Clients are not served either."""
        self.now += ms
        self.stood += self.now - self.scanned
        self.scanned = self.now

    def scan(self) -> list[Request]:
        if not self.leads:
            return []
        due = self.expiry.expired(self.clock, 3, RETRY)
        assert all(self.expiry.standing(n, self.clock) is Standing.EXPIRED for n in due)
        brought: list[Request] = [LeaseExpireRequest(number, self.term) for number in due]
        rests = self.expiry.checkpoints(self.clock, 3)
        assert all(0 < each.remaining_ttl < self.ttls[each.ID] for each in rests)
        return [*brought, *([LeaseCheckpointRequest(rests, self.term)] if rests else [])]

    # -- invariants

    @invariant()
    def all_live_leases_are_there(self) -> None:
        assert {lease.ID for lease in self.machine.lessor.all()} == self.ttls.keys()
        assert self.renewed.keys() == self.ttls.keys()
        self.machine.check()
        self.expiry.check_invariants(self.ttls)
        if not self.leads and self.promotion is None:
            assert len(self.expiry) == 0, "a follower counts time"

    @precondition(lambda self: self.leads)
    @invariant()
    def no_lease_ends_before_its_client_expects(self) -> None:
        for number, ttl in self.ttls.items():
            if self.expiry.standing(number, self.clock) is Standing.EXPIRED:
                assert self.now >= self.renewed[number] + ttl * SECOND

    def teardown(self) -> None:
        """Without renewals, every lease expires within its TTL plus an election, the spread, and
        one lost revoke.
        """
        if not self.leads:
            self.promote()
        bound = TTL_MAX * SECOND + EXTEND + len(self.ttls) * SECOND + RETRY + 4 * SCAN
        bound += self.entered
        # A pause may have extended each lease by its own length, so none has to end before that.
        latest = max((self.expiry.remaining(number, self.clock) for number in self.ttls), default=0)
        until = self.now + min(bound, latest * SECOND + SECOND + RETRY + 4 * SCAN)
        while self.now < until:
            self.now = self.scanned = self.now + SCAN
            for request in self.scan():
                self.apply(request)
        assert not self.ttls, "a dead lease is still there"
        assert self.machine.store.leases == {}


TestLeases = Leases.TestCase
TestLeases.settings = settings(stateful_step_count=30, deadline=None)
