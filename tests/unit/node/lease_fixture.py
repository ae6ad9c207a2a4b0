"""The leases of one member without raft: the test decides which reads are confirmed, which
proposals are applied, and which member leads.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from esker.node.api.log_messages import LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.lessor import Lessor
from esker.node.lease.renewal import Leases, RenewedNow
from esker.node.net.peer_rpc import PeerMethod
from esker.node.runtime.callbacks import wait_for_result
from esker.raft.net.transport import CallFailed
from tests.memory_backend import MemoryBackend

OWN, OTHER = 1, 2


class FakePeers:
    """The other members. They return `responses` in this order. Shared renewals get their TTLs from
    `ttls_now`, and are rejected without it, as by an older release.
    """

    def __init__(self) -> None:
        self.handlers: dict[PeerMethod, Callable[[Any], Any]] = {}
        self.calls: list[tuple[int, PeerMethod, Any]] = []
        self.responses: list[Any] = []
        self.ttls_now: dict[int, int] | None = None

    def register(self, kind: PeerMethod, request_type: type, handler: Callable[[Any], Any]) -> None:
        self.handlers[kind] = handler

    async def call(
        self, member: int, kind: PeerMethod, request: Any, response_type: type, seconds: float
    ) -> Any:
        if kind is PeerMethod.LEASE_RENEW_NOW and self.ttls_now is None:
            raise CallFailed("unknown call")
        self.calls.append((member, kind, request))
        if kind is PeerMethod.LEASE_RENEW_NOW and self.ttls_now is not None:
            return RenewedNow(list(map(self.ttls_now.get, request.IDs)))
        result = self.responses.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


class FakeServer:
    """A member whose log is a list. `apply` completes the oldest proposal, `confirm` all reads."""

    def __init__(self, election_ms: int = 1000) -> None:
        self.lessor = Lessor(MemoryBackend())
        self.peer_rpc = FakePeers()
        self.request_timeout = 7.0
        self.member_id = OWN
        self.leader = 0
        self.proposed: list[tuple[Any, Any]] = []
        self.reads: list[Any] = []
        self.now = 1000.0
        config: Any = SimpleNamespace(
            lease_checkpoint_ms=10_000,
            election_timeout=election_ms,
            heartbeat_interval=100,
            data_dir="",
            is_embedded=False,
        )
        consensus: Any = self
        replica: Any = SimpleNamespace(
            applier=SimpleNamespace(members=None, lessor=self.lessor),
            role_observers=[],
            term_observers=[],
        )
        peers: Any = self.peer_rpc
        self.leases = Leases(config, consensus, replica, peers, seconds=lambda: self.now)

    def propose_now(self, request: Any, done: Any) -> None:
        self.proposed.append((request, done))

    def unapplied(self, *types: type) -> list[Any]:
        return [request for request, _ in self.proposed if isinstance(request, types)]

    def linearizable(self, done: Any) -> None:
        self.reads.append(done)

    async def ask(self, request: Any) -> Any:
        return await wait_for_result(lambda done: self.propose_now(request, done))

    # -- called by tests

    def lead(self, term: int = 1) -> None:
        self.leader = OWN
        self.leases.clock.role_changed(True, term)
        self.leases.clock.term_applied(term)

    def follow(self, leader: int = OTHER, term: int = 2) -> None:
        self.leader = leader
        self.leases.clock.role_changed(False, term)

    def confirm(self, error: Exception | None = None) -> None:
        reads, self.reads = self.reads, []
        for done in reads:
            done(error)

    def apply(self, error: Exception | None = None) -> Any:
        request, done = self.proposed.pop(0)
        if error is None and isinstance(request, LeaseExpireRequest):
            self.lessor.revoke(request.ID)
        if error is None and isinstance(request, LeaseCheckpointRequest):
            for each in request.checkpoints:
                self.lessor.checkpoint(each.ID, each.remaining_ttl)
        done(error)
        return request

    def pass_time(self, seconds: float, step: float = 0.05) -> None:
        """Let time pass for a process that never pauses."""
        for _ in range(round(seconds / step)):
            self.now += step
            self.leases.clock.sweep()
