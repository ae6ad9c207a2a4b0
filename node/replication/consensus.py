"""Consensus: the services' interface to the replicated log.

    propose(request, done)    replicate the request; `done` gets the response once this member has
                              applied it
    linearizable(done)        `done(None)` once a read of the local state is linearizable

Both return immediately and call `done` exactly once, with the result or an exception. `done` is
usually called straight from apply, so a request needs neither a task nor a future. Code that runs
in a task anyway can use `await ask(request, caller)`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.requests import CLUSTER, Caller, Identity, Request, decode, encode, type_of
from esker.node.auth.access import AccessControl
from esker.node.config.settings import NodeConfig
from esker.node.replication.admission import Admission, added_bytes
from esker.node.replication.read_index import LinearizableReads
from esker.node.replication.replica import Replica
from esker.node.replication.window import WriteWindow
from esker.node.runtime.callbacks import Cancel, Done, TimedDone, wait_for_result, wait_until_true
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import DeleteRangeRequest, LeaseRevokeRequest, PutRequest, TxnRequest
from esker.raft.core.conf_change import ConfChange
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.types import NONE
from esker.raft.driver.interface import Driver

_UNAPPLIED_MAX: Final = 5000
"""New proposals are rejected while more committed entries than this are waiting to be applied."""
_REVOCATIONS = (LeaseRevokeRequest, LeaseExpireRequest)
"""These may wait behind twice as many, so that an overload does not keep dead clients' locks."""
_WRITES = (PutRequest, TxnRequest, DeleteRangeRequest)
_SMALL_BYTES: Final = 4096
"""Writes and all larger requests pass through the write window. Some of the rest must stay in
order.
"""
_WINDOWS: Final = 8
"""A member's write window is this part of the memory budget or of the bytes that are sure to fit
in the quota, whichever is less, so that the windows of seven members fit in both.
"""
_WINDOWS_BYTES_MAX: Final = 128 << 20
"""All windows together take at most half of the Raft log's limit."""
_SILENT_ELECTIONS: Final = 3
"""`leaderless` becomes true after this many election timeouts without a leader."""


class Consensus(Feature):
    """Proposals, linearizable reads and the current leader, for one member's services.

    - `request_timeout`: in seconds.
    - `leaderless`: no leader has been known for several election timeouts.
    - `reads`: the pending linearizable reads.
    """

    def __init__(
        self,
        config: NodeConfig,
        member_id: int,
        driver: Driver,
        replica: Replica,
        *,
        access: AccessControl,
        admission: Admission,
        first_token: int,
    ) -> None:
        """`first_token` numbers the first read index request, and must differ on every start.
        Otherwise a late response to a request from before a restart could confirm a new read.
        """
        self._loop = loop = asyncio.get_running_loop()
        self._now = self._loop.time
        self.member_id = member_id
        self.request_timeout = config.request_timeout
        self.leaderless = False
        self.reads = LinearizableReads(
            request_index=driver.read_index,
            applied=lambda: replica.applied_index,
            call_soon=driver.call_soon,
            now=loop.time,
            timeout_seconds=config.request_timeout,
            first_token=first_token,
        )
        self._driver = driver
        self._replica = replica
        self._proposals = replica.proposals
        self._members = replica.applier.members
        self._access = access
        self._admission = admission
        self._request_bytes_max = config.max_request_bytes
        # What `ignore_value` may store: a write that is still in flight can enlarge the value.
        self._value_bytes_max: Callable[[bytes], int] = lambda key: config.max_request_bytes
        self._memory_bytes = min(config.client_memory_bytes, _WINDOWS_BYTES_MAX)
        self._window = WriteWindow(self._is_window_full)
        self._election_seconds = config.election_timeout / 1e3
        self._led_at = loop.time()
        self._stopping = self.is_learner = False
        self._members.observe(self._members_changed)
        self._members_changed()
        replica.index_observers += self.reads.applied, self._entries_applied
        admission.commit_observers.append(self._window.advance)
        replica.read_observers.append(self.reads.ready)
        replica.role_observers.append(self._role_changed)

    # -- the cluster as this member knows it

    @property
    def leader(self) -> int:
        """The leader's member ID, or 0 if none is known."""
        return self._driver.leader

    @property
    def electing(self) -> bool:
        """Whether this member has been without a leader for less than one election timeout."""
        return self.leader == NONE and self._now() < self._led_at + self._election_seconds

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader. It may already have been deposed."""
        return self._driver.is_leader

    def _members_changed(self) -> None:
        self.is_learner = self._members.is_learner(self.member_id)

    @property
    def term(self) -> int:
        return self._driver.term

    def get_term(self) -> int:
        """`term`, as a function that is as quick to call."""
        return self._driver.term

    @property
    def commit_index(self) -> int:
        return self._driver.commit_index

    @property
    def applied_index(self) -> int:
        return self._replica.applied_index

    # -- proposals and reads

    def propose(
        self,
        request: Request,
        done: Done,
        caller: Caller = None,
        *,
        paced: bool = False,
        queued: bool = False,
    ) -> Cancel | None:
        """Replicate and apply a request. `done` gets the response or an error.

        Without a leader, the request is held until there is one or it times out. Before that, it
        may be delayed because space is short, and wait for the write window, unless it has just
        been `paced` or `queued`. The returned function withdraws a request that is still waiting.

        After OutcomeUnknown the request may still be applied; after any other error, nothing has
        changed. A learner proposes only internal requests, such as publishing its URLs. It rejects
        client requests before they get here (`node/member/methods.py`).
        """
        verdict = self._unavailable(request) or self._admission.admit(request, caller, paced)
        if isinstance(verdict, float):
            retry = partial(self.propose, request, done, caller, paced=True)
            return _postpone(partial(self._admission.delay, verdict), retry, done)
        if verdict is not None:
            done(verdict)
            return None
        request_id = self._proposals.next_id()
        data = encode(request_id, request, caller)
        if len(data) > self._request_bytes_max:
            done(errors.RequestTooLarge(len(data), self._request_bytes_max))
            return None
        now, call, size = self._now(), None, 0
        deadline = now + self.request_timeout
        if isinstance(request, _WRITES) or (len(data) > _SMALL_BYTES and caller is not CLUSTER):
            size = max(len(data), added_bytes(request, self._value_bytes_max))
            if not queued and self._window.must_wait():
                retry = partial(self.propose, request, done, caller, paced=paced, queued=True)
                return _postpone(partial(self._window.wait, size, deadline), retry, done)
        if isinstance(done, TimedDone):
            call = done
            call.proposed, call.executing = now, None
            call.proposal = request_id
        if caller is not None and caller.user:
            done = self._retry_on_auth_change(request, done, caller)
        self._proposals.register(request_id, request, done, deadline, call, size=size)
        if self._proposals.holding:  # Keep the order.
            self._proposals.hold(request_id, data)
        elif self._submit(request_id, data):
            return None
        return partial(self._proposals.withdraw, request_id)

    def _is_window_full(self) -> bool:
        limit = min(self._memory_bytes, self._admission.headroom())
        return _WINDOWS * self._proposals.size >= limit

    def _entries_applied(self, _index: int) -> None:
        if len(self._window):
            self._loop.call_soon(self._window.advance)  # Apply must finish its batch first.

    def _submit(self, request_id: int, data: bytes) -> bool:
        """Hand an entry to Raft, or hold it and return False."""
        try:
            self._driver.propose(data, request_id)
        except ProposalDropped:
            self._proposals.hold(request_id, data)
            return False
        return True

    def _role_changed(self, _leads: bool, _term: int) -> None:
        if self.leader != NONE:
            self.reads.leader_changed()
            self._submit_held()

    def _submit_held(self) -> None:
        if self.leader != NONE:
            for request_id, data in self._proposals.release_held().items():
                self._submit(request_id, data)

    async def ask(self, request: Request, caller: Caller = CLUSTER) -> Any:
        """Propose a request and return its response, or raise its error."""
        withdraw: Cancel | None = None

        def start(done: Done) -> None:
            nonlocal withdraw
            withdraw = self.propose(request, done, caller)

        try:
            return await wait_for_result(start)
        finally:
            if withdraw is not None:
                withdraw()

    def propose_now(self, request: Request, done: Done) -> None:
        """Propose a leader's own request, which is valid only directly after `unapplied()`.

        It is never held for later. If Raft drops it, `done` gets NotLeader.
        """
        if error := self._unavailable(request):
            done(error)
            return
        request_id = self.request_id()
        try:
            self._driver.propose_now(encode(request_id, request, CLUSTER))
        except ProposalDropped:
            done(errors.NotLeader())
            return
        deadline = self._now() + self.request_timeout
        self._proposals.register(request_id, request, done, deadline)

    def unapplied(self, *types: type[Request]) -> list[Request]:
        """The requests of these types that are in the log but not applied yet, oldest first."""
        return [decode(data)[1] for data in self._driver.unapplied() if type_of(data) in types]

    def linearizable(self, done: Done) -> None:
        """Call `done(None)` once a local read is linearizable, or `done(error)`."""
        if self._stopping:
            done(errors.Stopped())
        elif self.is_learner:
            done(errors.UnsupportedForLearner())
        else:
            self.reads.wait(done)

    def after_election(self, done: Done) -> None:
        """Like `linearizable`, but fail with NoLeader one election timeout after losing the leader,
        unless a new one has been elected.
        """
        waiting = [done]

        def once(result: object) -> None:
            if waiting:
                waiting.pop()(result)

        def give_up() -> None:
            if self.leader == NONE:
                once(errors.NoLeader())

        self._loop.call_at(self._led_at + self._election_seconds, give_up)
        self.linearizable(once)

    def request_id(self) -> int:
        """A new request ID, unique across the cluster."""
        return self._proposals.next_id()

    def propose_change(self, change: Callable[[int], ConfChange], done: Done) -> None:
        """Propose the membership change `change(request_id)`. `done` gets its result.

        Raises Stopped or NotLeader if nothing was proposed. A leader with an unapplied earlier
        change raises NotLeader too, because the caller retries in both cases.
        """
        if self._stopping:
            raise errors.Stopped
        request_id = self.request_id()
        try:
            self._driver.propose_conf_change(change(request_id))
        except ProposalDropped as error:
            raise errors.NotLeader from error
        self._proposals.register(request_id, None, done, self._now() + self.request_timeout)

    async def transfer_leadership(self, target: int) -> None:
        """Transfer leadership to the voter `target`, and wait until it is the leader.

        Raises NotLeader, BadLeaderTransferee if `target` is not a voter, or TransferTimedOut.
        """
        if not self.is_leader:
            raise errors.NotLeader
        if not self._members.is_voter(target):
            raise errors.BadLeaderTransferee
        if target == self.member_id:
            return
        self._driver.transfer_leader(target)
        if not await wait_until_true(lambda: self.leader == target, self.request_timeout):
            raise errors.TransferTimedOut

    def _unavailable(self, request: Request) -> errors.ApplyError | None:
        if self._stopping:
            return errors.Stopped()
        backlog = self._driver.commit_index - self._replica.applied_index
        if backlog > _UNAPPLIED_MAX and (
            backlog > 2 * _UNAPPLIED_MAX or not isinstance(request, _REVOCATIONS)
        ):
            return errors.TooManyRequests()
        return None

    def _retry_on_auth_change(self, request: Request, done: Done, caller: Identity) -> Done:
        """Wrap `done` so that the request is proposed again, with the user's current auth revision,
        if apply rejects it because users or roles have changed since it was proposed.
        """

        def on_result(result: object) -> None:
            if isinstance(result, errors.AuthOldRevision):
                try:
                    now = self._access.current(caller)
                except errors.AuthOldRevision as error:
                    result = error
                else:
                    if now is not caller:
                        # We are being called from apply, which must finish its batch before
                        # anything new is proposed.
                        self._loop.call_soon(self.propose, request, done, now)
                        return
            done(result)

        return on_result

    # -- deadlines and stopping

    def sweep(self) -> None:
        """Fail the requests whose deadline has passed."""
        now = self._now()
        self._proposals.expire(now)
        self._window.expire(now)
        self._window.advance()
        # A leader also drops proposals, for example during a transfer that may be abandoned.
        self._submit_held()
        self.reads.sweep(now, errors.RequestTimedOut)
        if self.leader != NONE:
            self._led_at = now
        self.leaderless = now - self._led_at > _SILENT_ELECTIONS * self._election_seconds

    def stop(self) -> None:
        """Reject new requests and fail the pending ones, because the member is shutting down."""
        self._stopping = True
        self._window.expire(math.inf, errors.Stopped)
        for done in self._proposals.take_all():
            done(errors.StoppedWaiting())
        self.reads.fail_all(errors.Stopped())


def _postpone(
    wait: Callable[[Done], Cancel], propose: Callable[[], Cancel | None], done: Done
) -> Cancel:
    """Call `propose` when `wait` ends, or pass its error to `done`. The returned function cancels
    whichever of the two is pending.
    """
    withdraw: Cancel | None

    def resume(error: object) -> None:
        nonlocal withdraw
        withdraw = None  # A rejection calls `done` before `propose` returns.
        if error is None:
            withdraw = propose()
        else:
            done(error)

    withdraw = wait(resume)
    return lambda: withdraw() if withdraw is not None else None
