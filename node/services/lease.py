"""The Lease service.

Grants and revocations go through the log. The remaining TTL exists only in the leader's memory
(`node.lease.renewal`), so the leader serves renewals and TTL queries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, LongWork, Steps, T, Work
from esker.mvcc.txn import sorted_steps
from esker.node.apply.lessor import Lessor
from esker.node.apply.requests import Caller
from esker.node.apply.schema import INT64_MAX
from esker.node.auth.access import AccessControl
from esker.node.lease.renewal import BATCH_MAX, Leases
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Cancel, Done, wait_for_result
from esker.node.runtime.sessions import Session, Sink
from esker.node.services.gate import Gate
from esker.node.services.methods import Credentials
from esker.node.services.request_tasks import Checkpoint, RequestTasks
from esker.protocol.errors import ApplyError, UnsupportedForLearner
from esker.protocol.messages import (
    EmptyMessage,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from esker.protocol.rpcs import Access

_QUEUED_RENEWAL_BYTES: Final = 48
"""The memory of a lease ID in a deque."""


class LeaseService:
    """The unary methods, and the functions behind `KeepAliveStream`. `revision()` returns the
    store's current revision.
    """

    def __init__(
        self,
        consensus: Consensus,
        revision: Callable[[], int],
        access: AccessControl,
        lessor: Lessor,
        leases: Leases,
        *,
        checkpoint: Checkpoint,
    ) -> None:
        self._consensus = consensus
        self._revision = revision
        self._access = access
        self._gate = Gate(consensus, access)
        self._lessor = lessor
        self._leases = leases
        self._checkpoint = checkpoint

    def grant(self, request: LeaseGrantRequest, caller: Caller, done: Done) -> Cancel | None:
        """Fill in a missing ID and the minimum TTL here, so that all members apply the same."""
        lease_id = request.ID or self._consensus.request_id() & INT64_MAX
        ttl = max(request.TTL, self._leases.ttl_min)
        return self._consensus.propose(LeaseGrantRequest(ttl, lease_id), done, caller)

    def revoke(self, request: LeaseRevokeRequest, caller: Caller, done: Done) -> Cancel | None:
        """Deny a revocation before it reaches the log, where it could delay the lease's expiry
        (`node.lease.expiry`). This member may be behind, so it catches up before it denies one.
        """

        def caught_up(error: object) -> None:
            if error := error or self._denial(caller, request.ID):
                done(error)
            else:
                self._consensus.propose(request, done, caller)

        if self._denial(caller, request.ID) is None:
            return self._consensus.propose(request, done, caller)
        self._consensus.linearizable(caught_up)
        return None

    def _denial(self, caller: Caller, lease_id: int) -> ApplyError | None:
        if self._access.enabled:
            try:
                self._access.check_lease(self._access.current(caller), lease_id)
            except ApplyError as error:
                return error
        return None

    async def time_to_live(
        self, request: LeaseTimeToLiveRequest, caller: Caller
    ) -> LeaseTimeToLiveResponse:
        left = await self._leases.time_left(request.ID)
        keys: list[bytes] = []
        if request.keys:
            # The TTL came from the leader. The keys are read locally, so catch up first.
            await wait_for_result(self._consensus.linearizable)
            keys = await self._in_slices(self._sorted_keys(request.ID))
        self._access.check_keys(caller, keys)
        revision = self._revision()
        return LeaseTimeToLiveResponse(revision, request.ID, left.TTL, left.granted_ttl, keys)

    async def leases(self, _request: EmptyMessage, caller: Caller) -> LeaseLeasesResponse:
        """List the leases from local state, even without a leader."""
        found = await self._in_slices(self._list(caller))
        return LeaseLeasesResponse(self._revision(), found)

    def _list(self, caller: Caller) -> Steps[list[LeaseStatus]]:
        found = []
        for lease_id in (yield from self._leases.soonest_first()):
            keys = self._keys_of(lease_id) if self._access.enabled else []
            self._access.check_keys(caller, keys)
            found.append(LeaseStatus(lease_id))
            yield Work(PAIR_BYTES * (1 + len(keys)))
        return found

    def _sorted_keys(self, lease_id: int) -> Steps[list[bytes]]:
        """The keys are copied in the first step, so that a waiting call holds no copy."""
        return (yield from sorted_steps(self._keys_of(lease_id), key=bytes))

    async def _in_slices(self, steps: Steps[T]) -> T:
        """Build a long list, one slice per loop iteration, within the memory budget."""
        work, size = LongWork(steps), 0
        while work.result is None:
            size += SLICE_BYTES
            await self._checkpoint(size)
            work.do_slice()
        return work.result

    def _keys_of(self, lease_id: int) -> list[bytes]:
        return self._lessor.attached(lease_id) if self._lessor.exists(lease_id) else []

    # -- called by `KeepAliveStream`

    def renew_now(self, lease_id: int, credentials: Credentials) -> int | None:
        """Renew a lease and return its TTL, or None if that takes a request to the leader.

        Raises PermissionDenied unless the client may write the lease's keys. Also raises
        UnsupportedForLearner, UserEmpty and InvalidAuthToken.
        """
        self._check(lease_id, credentials)
        return self._leases.clock.renew_now(lease_id)

    async def renew(self, lease_ids: list[int], credentials: Credentials) -> list[int]:
        """Renew leases and return their TTLs, with 0 for a lease that does not exist.

        Raises the errors of `renew_now`, NoLeader and RequestTimedOut.
        """
        if self._access.enabled:
            # This member may not know yet which keys the leases have.
            await wait_for_result(self._consensus.linearizable)
            for lease_id in lease_ids:
                self._check(lease_id, credentials)
        return await self._leases.renew(lease_ids)

    def response(self, lease_id: int, ttl: int) -> LeaseKeepAliveResponse:
        return LeaseKeepAliveResponse(self._revision(), lease_id, ttl)

    def _check(self, lease_id: int, credentials: Credentials) -> None:
        if self._consensus.is_learner:
            raise UnsupportedForLearner
        caller = self._gate.admit(Access.USER, credentials)
        if caller is not None:
            self._access.check_lease(caller, lease_id)


class KeepAliveStream(Session):
    """One keep-alive stream. Each message renews a lease, and the responses are in request order.

    The leader responds immediately. A follower forwards all queued renewals in one batch, so they
    share a round trip.

    - `_waiting`: the IDs of the leases that have no response yet.
    - `_cancel`: cancels the request to the leader, if one is in flight.
    """

    def __init__(
        self, service: LeaseService, tasks: RequestTasks, sink: Sink, credentials: Credentials
    ) -> None:
        self._service = service
        self._tasks = tasks
        self._sink = sink
        self._credentials = credentials
        self._waiting: deque[int] = deque()
        self._cancel: Cancel | None = None
        self._input_ended = False
        self._account = tasks.scheduler.client
        self._charged = 0

    def receive(self, message: LeaseKeepAliveRequest) -> None:
        self._waiting.append(message.ID)
        self.resume()

    def end_of_input(self) -> None:
        self._input_ended = True
        self.resume()

    def resume(self) -> None:
        """Serve the renewals that can be served locally, and forward the rest."""
        waiting = self._waiting
        try:
            while waiting and self._cancel is None and not self._sink.full:
                ttl = self._service.renew_now(waiting[0], self._credentials)
                if ttl is None:
                    renewal = self._service.renew(
                        list(islice(waiting, BATCH_MAX)), self._credentials
                    )
                    self._cancel = self._tasks.run(renewal, self._renewed)
                else:
                    self._sink.send([self._service.response(waiting.popleft(), ttl)])
        except ApplyError as error:
            self._fail(error)
        else:
            if waiting or self._charged:
                self._charge_queue()
            if self._input_ended and not waiting:
                self._sink.finish()

    def _charge_queue(self) -> None:
        """The queue is overhead: it cannot wait, and as the overdraft it would have no limit."""
        size = len(self._waiting) * _QUEUED_RENEWAL_BYTES
        if self._account is not None:
            self._account.charge(size - self._charged)
        self._charged = size

    def close(self) -> None:
        self._waiting.clear()
        self._charge_queue()
        if self._cancel is not None:
            self._cancel()

    def _renewed(self, result: object) -> None:
        self._cancel = None
        if isinstance(result, Exception):
            self._fail(result)
            return
        assert isinstance(result, list), result
        self._sink.send([self._service.response(self._waiting.popleft(), ttl) for ttl in result])
        self.resume()

    def _fail(self, error: Exception) -> None:
        self._waiting.clear()
        self._sink.finish(error)
