"""Applier: executes one committed entry and returns its result. Only this class changes the store.

An entry is one request in raft's log. Its result depends only on the log, and not on a clock, on
the settings or on the file size of this member. So all members return the same result and store the
same rows.

Each entry is executed exactly once. The caller skips the entries that `backend.applied()` already
includes. After each group of entries it calls `backend.end_entries`, which stores the effects
together with their index.

A refused request counts as applied, and its result is an exception object. Any other exception
means that this member no longer does the same as the others. It is raised by `apply_*` and stops
the member. The next start of the member executes the entry again.

A request may concern a million keys. Such an entry is executed in slices (mvcc/steps.py), one in
each turn of the event loop. It is still one entry with one revision:

    apply_normal(7)  UNFINISHED     reads see the state of entry 6, and nothing else is applied
    apply_normal(7)  UNFINISHED
    apply_normal(7)  its result     reads see all of it
    apply_normal(8)
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any

import msgspec

from esker.mvcc.backend import Backend
from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.steps import PAIR_BYTES, LongWork, Steps, Work, keys_in_slice
from esker.mvcc.store import Store
from esker.mvcc.txn import sorted_steps
from esker.node.api.errors import ApplyError, NotLeader
from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
)
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    DowngradeRequest,
    DowngradeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    MemberUpdateRequest,
    PutRequest,
    PutResponse,
    QuotaRequest,
    RevisionResponse,
    TxnRequest,
    TxnResponse,
)
from esker.node.apply.alarm import Alarms
from esker.node.apply.auth_store import AuthStore
from esker.node.apply.cluster_quota import ClusterQuota
from esker.node.apply.downgrade import Downgrade
from esker.node.apply.lessor import NO_LEASE, Lessor
from esker.node.apply.members import ChangeKind, MemberChange, Members
from esker.node.apply.requests import CLUSTER, AuthRequest, Request, decode, identity_of
from esker.node.apply.responses import AuthTokenResponse, MembersResponse
from esker.node.apply.txn import (
    check_kept,
    check_lease,
    conditional_put,
    delete_steps,
    end_steps,
    execute_put,
    txn_steps,
)
from esker.raft.core.types import ConfState

Response = (
    PutResponse
    | DeleteRangeResponse
    | TxnResponse
    | CompactionResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | RevisionResponse
    | AlarmResponse
    | DowngradeResponse
    | MembersResponse
    | AuthTokenResponse
)
Result = Response | ApplyError | Compacted | FutureRevision
"""The response to a request, or the error for which the request was refused."""

_REFUSED = (ApplyError, Compacted, FutureRevision)


class Unfinished(Enum):
    """The type of UNFINISHED, which is the result of an entry while only a part of it is
    executed.
    """

    UNFINISHED = auto()


UNFINISHED = Unfinished.UNFINISHED


class _Entry(msgspec.Struct, gc=False):
    """A log entry. `asked`: whether a client of this member waits for its result."""

    index: int
    term: int
    data: bytes
    asked: bool


class Applier:
    """Executes entries. The store, the lessor (leases), the alarms, the members and the users all
    write to the same backend.

    - `compaction_observers`: functions that are called with the job of each accepted compaction.
      The backend must be committed before the first step of the job.
    - `_entry`: the entry that is being executed.
    - `_unfinished`: the rest of the current entry, while it is executed in slices.
    """

    def __init__(
        self,
        store: Store,
        backend: Backend,
        lessor: Lessor,
        alarms: Alarms,
        members: Members,
        *,
        auth: AuthStore,
        hit: Callable[[str], None],
        hash_all_compactions: bool = False,
    ) -> None:
        self.store = store
        self.lessor = lessor
        self.alarms = alarms
        self.members = members
        self.auth = auth
        self.downgrade = Downgrade(backend)
        self.quota = ClusterQuota(backend, hit)
        self.compaction_observers: list[Callable[[Compaction], None]] = []
        self._hit = hit
        self._entry = _Entry(0, 0, b"", asked=True)
        self._unfinished: LongWork[Response] | None = None
        self._steps: dict[type[Any], Callable[[Any], Steps[Response]]] = {
            DeleteRangeRequest: self._delete_range,
            TxnRequest: self._txn,
            LeaseRevokeRequest: self._revoke,
            LeaseExpireRequest: self._expire,
            **dict.fromkeys(auth.long_operations, self._long_auth),
        }
        """The requests that may concern very many keys or users."""
        self._execute: dict[type[Any], Callable[[Any], Response]] = {
            PutRequest: self._put,
            CompactionRequest: partial(self._compact, always_hash=hash_all_compactions),
            LeaseGrantRequest: self._grant,
            LeaseCheckpointRequest: self._checkpoint,
            AlarmRequest: self._alarm,
            DowngradeRequest: self._downgrade,
            QuotaRequest: self._quota,
            MemberAttributesRequest: members.publish,
            MemberUpdateRequest: members.update,
            AuthTokenRequest: self._token,
            **dict.fromkeys(auth.operations, self._auth),
        }

    def restore(self, store: Store) -> None:
        """Use this restored store after a start or a snapshot, and load the other tables."""
        store.counts, self.store = self.store.counts, store
        self.alarms.restore()
        self.members.restore()
        self.downgrade.restore()
        self.quota.restore()
        self.auth.restore()
        self.lessor.restore(store.leases.items())

    def apply_normal(
        self,
        index: int,
        term: int,
        data: bytes,
        request: Request | None = None,
        *,
        asked: bool = True,
    ) -> Result | Unfinished | None:
        """Execute one entry, or a slice of it. After UNFINISHED the next call must be for the same
        entry, and continues it.

        - `request`: the decoded entry, if the caller has it already.
        - `asked`: whether a client of this member waits for the result. If not, data that are
          needed only for the result are not read.

        The result is None for an entry without data. Each new leader begins its term with such an
        entry.

        Raises ValueError if this version cannot decode the entry. The member must not guess how the
        other members have executed it.
        """
        if not data:
            return None
        work = self._unfinished
        try:
            if work is None:
                if request is None:
                    request = _decode(index, data)
                self._hit("apply.before_entry")
                self._entry = _Entry(index, term, data, asked)
                if self.auth.enabled:
                    self.auth.check(identity_of(data), request)
                if self.alarms.nospace or self.alarms.corrupt:
                    self.alarms.check(request)
                if type(request) is TxnRequest and (put := conditional_put(self.store, request)):
                    return self._put_as_txn(put)
                steps = self._steps.get(type(request))
                if steps is None:
                    return self._execute[type(request)](request)
                work = self._unfinished = LongWork(steps(request))
            assert index == self._entry.index, f"entry {index} amid entry {self._entry.index}"
            if not work.do_slice():
                return UNFINISHED
            self._unfinished = None
            return work.result
        except _REFUSED as refusal:
            self._unfinished = None
            return refusal
        except Exception as error:
            error.add_note(f"while applying entry {index} of term {term}: {type(request).__name__}")
            raise

    def apply_conf_change(
        self, change: MemberChange, advance: Callable[[bool], ConfState]
    ) -> MembersResponse | ApplyError:
        """Execute a configuration change. First `advance(accepted)` changes raft's configuration,
        then the rows are written.

        If the membership forbids the change, `advance(False)` is called, and raft's configuration
        stays the same.

        If `advance` raises an error, the rows stay unchanged.
        """
        self._hit("apply.before_entry")
        try:
            self.members.check(change)
        except ApplyError as refusal:
            self.members.put_conf_state(advance(False))
            return refusal
        self.members.put_conf_state(advance(True))
        if change.kind == ChangeKind.REMOVE:
            # Only the member itself would clear this alarm, and it is gone.
            self.alarms.deactivate(change.member.ID, AlarmType.NOSPACE)
        return self.members.apply(change)

    def _put(self, request: PutRequest) -> PutResponse:
        lease = request.lease
        if request.ignore_value or request.ignore_lease or lease != NO_LEASE:
            # etcd checks the lease first here, but last in a txn.
            check_lease(self.lessor, request)
            check_kept(self.store, request)
        writing = self.store.write()
        prev_kv = execute_put(writing, self.store, request)
        if writing.lease_changes:
            self.lessor.follow(writing.lease_changes)
        return PutResponse(writing.end(), prev_kv if request.prev_kv else None)

    def _put_as_txn(self, request: PutRequest) -> TxnResponse:
        response = self._put(request)
        self.store.counts.txns += 1
        return TxnResponse(response.revision, True, [response])

    def _delete_range(self, request: DeleteRangeRequest) -> Steps[DeleteRangeResponse]:
        writing = self.store.write()
        response = yield from delete_steps(writing, self.store, request, asked=self._entry.asked)
        yield from end_steps(writing, self.lessor)
        return response

    def _txn(self, request: TxnRequest) -> Steps[TxnResponse]:
        return txn_steps(self.store, self.lessor, request, self._hit, asked=self._entry.asked)

    def _compact(self, request: CompactionRequest, *, always_hash: bool) -> CompactionResponse:
        # Hashing reads every row. A client may compare the hashes before and after its own
        # compaction, but automatic ones can be frequent and only the corruption check needs theirs.
        hashed = always_hash or identity_of(self._entry.data) != CLUSTER
        job = self.store.compact(request.revision, hashed=hashed)
        for accepted in self.compaction_observers:
            accepted(job)
        return CompactionResponse(self.store.current_rev)

    def _grant(self, request: LeaseGrantRequest) -> LeaseGrantResponse:
        lease = self.lessor.grant(request.ID, request.TTL)
        return LeaseGrantResponse(self.store.current_rev, lease.ID, lease.TTL)

    def _revoke(self, request: LeaseRevokeRequest) -> Steps[LeaseRevokeResponse]:
        """Delete the keys of a lease in ascending order, with one revision. The row of the lease
        is deleted in the same commit.
        """
        keys = yield from sorted_steps(self.lessor.attached(request.ID), key=bytes)
        writing = self.store.write()
        for start in range(0, len(keys), keys_in_slice()):
            self._hit("apply.in_write")
            part = keys[start : start + keys_in_slice()]
            writing.delete_keys(part)
            yield Work(PAIR_BYTES * len(part))
        revision = yield from end_steps(writing, self.lessor)
        self.lessor.revoke(request.ID)
        return LeaseRevokeResponse(revision)

    def _expire(self, request: LeaseExpireRequest) -> Steps[LeaseRevokeResponse]:
        self._check_term(request.term)
        return self._revoke(LeaseRevokeRequest(request.ID))

    def _checkpoint(self, request: LeaseCheckpointRequest) -> RevisionResponse:
        self._check_term(request.term)
        for each in request.checkpoints:
            self.lessor.checkpoint(each.ID, each.remaining_ttl)
        return RevisionResponse(self.store.current_rev)

    def _check_term(self, term: int) -> None:
        """Raise NotLeader unless the leader of `term` has appended this entry itself.

        Only the leader measures how long a lease still lasts. Suppose that a leader proposes to end
        a lease, and another leader is elected before the proposal is appended. The proposal is then
        forwarded to the new leader, which may have renewed the lease. So it must be refused.
        """
        if term != self._entry.term:
            raise NotLeader

    def _downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        self.downgrade.apply(request)
        return DowngradeResponse(self.store.current_rev)

    def _quota(self, request: QuotaRequest) -> RevisionResponse:
        self.quota.apply(request)
        return RevisionResponse(self.store.current_rev)

    def _alarm(self, request: AlarmRequest) -> AlarmResponse:
        if request.action == AlarmAction.ACTIVATE:
            alarms = self.alarms.activate(request.memberID, request.alarm)
        elif request.action == AlarmAction.DEACTIVATE:
            self._hit("alarm.before_clear")
            alarms = self.alarms.deactivate(request.memberID, request.alarm)
            self._hit("alarm.after_clear")
        else:
            alarms = self.alarms.get(request.alarm)
        return AlarmResponse(self.store.current_rev, alarms)

    def _auth(self, request: AuthRequest) -> RevisionResponse:
        self.auth.operations[type(request)](request)
        return RevisionResponse(self.store.current_rev)

    def _long_auth(self, request: AuthRequest) -> Steps[RevisionResponse]:
        yield from self.auth.long_operations[type(request)](request)
        return RevisionResponse(self.store.current_rev)

    def _token(self, request: AuthTokenRequest) -> AuthTokenResponse:
        self.auth.record_login(request, self._entry.index)
        return AuthTokenResponse(self._entry.index)


def _decode(index: int, data: bytes) -> Request:
    """Return the request in an entry. The text of the error is for operators, who see it when they
    start an older version with the log of a newer one.
    """
    try:
        return decode(data)[1]
    except ValueError as error:
        raise ValueError(f"this version cannot decode entry {index}: {error}") from error
