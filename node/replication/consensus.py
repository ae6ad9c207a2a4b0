"""Consensus: the interface through which the services of a member use the replicated log.

    propose(request, done)    the request goes through the log; `done` gets the response when this
                              member has applied the entry
    linearizable(done)        `done(None)` when a read of this member's own state is linearizable

An entry is one record of the log, usually a request. A read is linearizable if it shows every write
that was acknowledged before the read began. A caller is the user who sent a request; None while
authentication is off.

`done` is a callback: a function that receives the result, or an exception. Both methods return at
once, and call `done` exactly once. The apply module often calls `done` directly, so that a request
needs neither a task nor a future. A caller that has a task anyway can use `await ask(request,
caller)`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from esker.node.api import errors
from esker.node.apply.requests import CLUSTER, Caller, Identity, Request, encode
from esker.node.auth.access import AccessControl
from esker.node.config.settings import NodeConfig
from esker.node.replication.admission import Admission
from esker.node.replication.read_index import LinearizableReads
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import Cancel, Done, wait_for_result, wait_until_true
from esker.raft.core.conf_change import ConfChange
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.types import NONE
from esker.raft.driver.driver import RaftDriver

_UNAPPLIED_MAX = 5000
"""The largest number of entries that may be committed but not applied by this member. Above it,
this member refuses new proposals.
"""
_SILENT_ELECTIONS = 3
"""`leaderless` becomes true after this many election timeouts without a leader."""


class Consensus:
    """Proposals, linearizable reads and the present leader, for the services of one member.

    - `request_timeout`: in seconds.
    - `leaderless`: whether this member has known no leader for several election timeouts.
    - `reads`: the linearizable reads that wait.
    """

    def __init__(
        self,
        config: NodeConfig,
        member_id: int,
        driver: RaftDriver,
        replica: Replica,
        *,
        access: AccessControl,
        admission: Admission,
        first_token: int,
    ) -> None:
        """`first_token` is the number of the first linearizable read. It must be different after
        each start of the member. Otherwise this process could receive a late answer from the
        leader to a read of the process before the restart, and mistake it for the answer to its
        own read.
        """
        self._loop = loop = asyncio.get_running_loop()
        self.member_id = member_id
        self.request_timeout = config.request_timeout
        self.leaderless = False
        self.reads = LinearizableReads(
            ask=driver.read_index,
            applied=lambda: replica.applied_index,
            call_soon=loop.call_soon,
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
        self._election_seconds = config.election_timeout / 1e3
        self._led_at = loop.time()
        self._stopping = False
        replica.index_observers.append(self.reads.applied)
        replica.read_observers.append(self.reads.ready)
        replica.leader_observers.append(self.reads.leader_changed)
        replica.leader_observers.append(self._submit_held)

    # -- the cluster as this member knows it

    @property
    def leader(self) -> int:
        """The leader's member id, or 0 when this member knows no leader."""
        return self._driver.leader

    @property
    def electing(self) -> bool:
        """Whether this member has been without a leader for less than one election timeout."""
        return self.leader == NONE and self._loop.time() < self._led_at + self._election_seconds

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader. The cluster may have elected
        another leader since.
        """
        return self._driver.is_leader

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner: it receives the log, but has no vote."""
        return self._members.is_learner(self.member_id)

    @property
    def term(self) -> int:
        return self._driver.term

    @property
    def commit_index(self) -> int:
        return self._driver.commit_index

    @property
    def applied_index(self) -> int:
        return self._replica.applied_index

    # -- proposals and reads

    def propose(self, request: Request, done: Done, caller: Caller = None) -> Cancel | None:
        """Put a request through the log. `done` gets the response or an error.

        Without a leader the request is held until there is one, or until it times out. The returned
        function withdraws it while it is held.

        After OutcomeUnknown the request may still be applied. After any other error nothing has
        changed. A learner proposes only the requests that members make themselves, for example to
        publish their URLs. It refuses the requests of clients before they come here
        (`node/services/table.py`).
        """
        refusal = self._refusal() or self._admission.refusal(request)
        if refusal is not None:
            done(refusal)
            return None
        request_id = self._proposals.next_id()
        data = encode(request_id, request, caller)
        if len(data) > self._request_bytes_max:
            done(errors.RequestTooLarge(len(data), self._request_bytes_max))
            return None
        if caller is not None and caller.user:
            done = self._repeating(request, done, caller)
        self._register(request_id, request, done)
        if self._proposals.holding:
            # Keep the order: a stale lease checkpoint must not follow the renewal that clears it.
            self._proposals.hold(request_id, data)
        elif self._submit(request_id, data):
            return None
        return partial(self._proposals.withdraw, request_id)

    def _submit(self, request_id: int, data: bytes) -> bool:
        """Hand an entry to Raft, or hold it and return False."""
        try:
            self._driver.propose(data, request_id)
        except ProposalDropped:
            self._proposals.hold(request_id, data)
            return False
        return True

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

    def linearizable(self, done: Done) -> None:
        """Call `done(None)` when a read of this member's state is linearizable, or
        `done(error)`.
        """
        if self._stopping:
            done(errors.Stopped())
        elif self.is_learner:
            done(errors.UnsupportedForLearner())
        else:
            self.reads.wait(done)

    def after_election(self, done: Done) -> None:
        """Call `done` as `linearizable` does. But call it with NoLeader if this member has no
        new leader one election timeout after it has lost the last one.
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
        """Return a new id. No other request of the cluster has the same id."""
        return self._proposals.next_id()

    def propose_change(self, change: Callable[[int], ConfChange], done: Done) -> None:
        """Put a change of the membership into the log. `done` gets its result. The function
        `change` receives the id of the request and returns the change.

        Raises Stopped or NotLeader if nothing was proposed. A leader that has not yet applied an
        earlier change also raises NotLeader, because the caller handles both cases alike: it tries
        again.
        """
        if self._stopping:
            raise errors.Stopped
        request_id = self.request_id()
        try:
            self._driver.propose_conf_change(change(request_id))
        except ProposalDropped as error:
            raise errors.NotLeader from error
        self._register(request_id, None, done)

    async def transfer_leadership(self, target: int) -> None:
        """Make the voter `target` the leader, and return when it is the leader.

        Raises NotLeader if this member is not the leader, BadLeaderTransferee if `target` has no
        vote, and TransferTimedOut.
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

    def _refusal(self) -> errors.ApplyError | None:
        if self._stopping:
            return errors.Stopped()
        if self._driver.commit_index - self._replica.applied_index > _UNAPPLIED_MAX:
            return errors.TooManyRequests()
        return None

    def _register(self, request_id: int, request: Request | None, done: Done) -> None:
        deadline = self._loop.time() + self.request_timeout
        self._proposals.register(request_id, request, done, deadline)

    def _repeating(self, request: Request, done: Done, caller: Identity) -> Done:
        """Return a callback for a request of a user. It passes the result on to `done`, except
        in one case: the apply module refuses a request if users or roles have changed since it
        was proposed. Then the callback proposes the request again, with the user's present
        permissions.
        """

        def answered(result: object) -> None:
            if isinstance(result, errors.AuthOldRevision):
                try:
                    now = self._access.current(caller)
                except errors.AuthOldRevision as error:
                    result = error
                else:
                    if now is not caller:
                        # The apply module calls this function while it executes entries. It must
                        # finish them before a new proposal, so propose in the next turn of the
                        # event loop.
                        self._loop.call_soon(self.propose, request, done, now)
                        return
            done(result)

        return answered

    # -- deadlines and stopping

    def sweep(self) -> None:
        """Answer the requests whose deadline has passed with an error. Call this every 50 ms."""
        now = self._loop.time()
        self._proposals.expire(now)
        # A leader also drops proposals, for example during a transfer that may be abandoned.
        self._submit_held()
        self.reads.sweep(now, errors.RequestTimedOut)
        if self.leader != NONE:
            self._led_at = now
        self.leaderless = now - self._led_at > _SILENT_ELECTIONS * self._election_seconds

    def stop(self) -> None:
        """Refuse new requests, and answer the waiting requests with an error, because the member
        stops.
        """
        self._stopping = True
        for done in self._proposals.take_all():
            done(errors.StoppedWaiting())
        self.reads.fail_all(errors.Stopped())
