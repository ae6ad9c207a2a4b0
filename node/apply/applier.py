"""Applier: executes committed entries. Nothing else changes the store.

An entry's result depends only on the log, never on a clock, settings or the local file size, so all
members return the same result and store the same rows.

Each entry is applied exactly once. The caller skips those that `backend.applied()` already covers,
and calls `backend.end_entries` after each batch to store its effects together with its index.

A rejected request counts as applied, and its result is an exception object. Any other exception
means that this member may have diverged. It propagates and stops the member, which applies the
entry again on restart.

A request may touch a million keys. Such an entry is applied in slices (`mvcc/steps.py`), one per
loop iteration, but still gets a single revision:

    apply_normal(7)  UNFINISHED     reads see the state of entry 6, and nothing else is applied
    apply_normal(7)  UNFINISHED
    apply_normal(7)  its result     reads see all of it
    apply_normal(8)
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any, Final

from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.steps import PAIR_BYTES, LongWork, Steps, Work, finish, keys_in_slice
from esker.mvcc.store import Store
from esker.mvcc.txn import sorted_steps
from esker.node.api.log_messages import (
    AuthTokenRequest,
    LeaseCheckpointRequest,
    LeaseExpireRequest,
    MemberAttributesRequest,
    PrefixCountRequest,
)
from esker.node.apply.alarm import Alarms
from esker.node.apply.auth_store import AuthStore
from esker.node.apply.cluster_quota import ClusterQuota
from esker.node.apply.downgrade import Downgrade
from esker.node.apply.lessor import Lessor
from esker.node.apply.lineage import Lineage
from esker.node.apply.members import ChangeKind, MemberChange, Members
from esker.node.apply.prefix_quotas import PrefixQuotas
from esker.node.apply.requests import CLUSTER, AuthRequest, Request, decode, identity_of
from esker.node.apply.responses import AuthTokenResponse, MembersResponse
from esker.node.apply.schema import decoding_rows
from esker.node.apply.txn import (
    check_put,
    conditional_put,
    delete_steps,
    end_steps,
    execute_put,
    txn_steps,
)
from esker.protocol.errors import ApplyError, NotLeader
from esker.protocol.messages import (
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
from esker.protocol.quota_messages import PrefixQuotaRequest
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
"""A request's response, or the error that it was rejected with."""

_REJECTIONS = (ApplyError, Compacted, FutureRevision)


class Unfinished(Enum):
    """The type of UNFINISHED, the result of a partially applied entry."""

    UNFINISHED = auto()


UNFINISHED: Final = Unfinished.UNFINISHED


class _Entry:
    """A log entry. `needs_result`: a local client is waiting for its result."""

    __slots__ = ("data", "index", "needs_result", "term")

    def __init__(self, index: int, term: int, data: bytes, needs_result: bool) -> None:
        self.index = index
        self.term = term
        self.data = data
        self.needs_result = needs_result


class Applier:
    """Applies entries to the store, leases, alarms, members and users, which share one backend.

    - `compaction_observers`: called with the job for each accepted compaction. The backend must be
      committed before the job's first step.
    - `_entry`: the entry being applied.
    - `_unfinished`: the rest of that entry, while it is applied in slices.
    """

    def __init__(
        self, store: Store, hit: Callable[[str], None], *, hash_compactions: bool = False
    ) -> None:
        backend = store.backend
        self.store = store
        self.lessor = Lessor(backend)
        self.alarms = Alarms(backend)
        self.members = Members(backend)
        self.auth = AuthStore(backend, self.lessor)
        self.lineage = Lineage(backend)
        self.downgrade = Downgrade(backend)
        self.quota = ClusterQuota(backend, hit)
        self.prefix_quotas = PrefixQuotas(backend)
        self.compaction_observers: list[Callable[[Compaction], None]] = []
        self._hit = hit
        self._entry = _Entry(0, 0, b"", needs_result=True)
        self._unfinished: LongWork[Response] | None = None
        self._steps: dict[type[Any], Callable[[Any], Steps[Response]]] = {
            DeleteRangeRequest: self._delete_range,
            TxnRequest: self._txn,
            LeaseRevokeRequest: self._revoke,
            LeaseExpireRequest: self._expire,
            **dict.fromkeys(self.auth.long_operations, self._long_auth),
        }
        """The requests that may touch very many keys or users."""
        self._execute: dict[type[Any], Callable[[Any], Response]] = {
            CompactionRequest: partial(self._compact, hashed=hash_compactions),
            LeaseGrantRequest: self._grant,
            LeaseCheckpointRequest: self._checkpoint,
            AlarmRequest: self._alarm,
            DowngradeRequest: self._downgrade,
            QuotaRequest: self._quota,
            PrefixQuotaRequest: self._prefix_quota,
            PrefixCountRequest: self._count_prefix,
            MemberAttributesRequest: self.members.publish,
            MemberUpdateRequest: self.members.update,
            AuthTokenRequest: self._token,
            **dict.fromkeys(self.auth.operations, self._auth),
        }

    @property
    def entry_data(self) -> bytes:
        """The entry that is being applied."""
        return self._entry.data

    def restore(self, store: Store) -> None:
        """Adopt `store` after a restart or a snapshot, and reload the other tables."""
        store.counts, self.store = self.store.counts, store
        with decoding_rows(store.backend):
            self.lineage.restore()
            self.alarms.restore()
            self.members.restore()
            self.downgrade.restore()
            self.quota.restore()
            self.prefix_quotas.restore()
            self.auth.restore()
            self.lessor.restore(store.leases.items())

    def apply_normal(
        self,
        index: int,
        term: int,
        data: bytes,
        request: Request | None = None,
        *,
        needs_result: bool = True,
    ) -> Result | Unfinished | None:
        """Apply an entry, or one slice of it. After UNFINISHED, call again with the same entry.

        - `request`: the decoded entry, if the caller already has it.
        - `needs_result`: a local client is waiting for the result. If not, data that is needed only
          for the result is not read.

        Returns None for an empty entry.

        Raises ValueError if this version cannot decode the entry, rather than guess how the other
        members applied it.
        """
        if not data:
            return None
        work = self._unfinished
        try:
            if work is None:
                if request is None:
                    request = _decode(index, data)
                self._hit("apply.before_entry")
                self._entry = _Entry(index, term, data, needs_result)
                if self.auth.enabled:
                    self.auth.check(identity_of(data), request)
                if self.alarms.nospace or self.alarms.corrupt:
                    self.alarms.check(request)
                if type(request) is PutRequest:
                    return self._put(request)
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
        except _REJECTIONS as rejection:
            self._unfinished = None
            return rejection
        except Exception as error:
            error.add_note(f"while applying entry {index} of term {term}: {type(request).__name__}")
            raise

    def apply_conf_change(
        self, change: MemberChange, advance: Callable[[bool], ConfState]
    ) -> MembersResponse | ApplyError:
        """Apply a membership change: `advance(accepted)` updates Raft's configuration, and then the
        rows are written.

        An invalid change calls `advance(False)`, which leaves the configuration as it is. If
        `advance` raises, the rows are unchanged.
        """
        self._hit("apply.before_entry")
        try:
            self.members.check(change)
        except ApplyError as rejection:
            self.members.put_conf_state(advance(False))
            return rejection
        self.members.put_conf_state(advance(True))
        if change.kind == ChangeKind.REMOVE:
            self.alarms.deactivate(change.member.ID, AlarmType.NOSPACE)
        if change.replaces:
            for alarm in (AlarmType.NOSPACE, AlarmType.CORRUPT):
                self.alarms.deactivate(change.replaces, alarm)
        return self.members.apply(change)

    def _put(self, request: PutRequest) -> PutResponse:
        check_put(self.store, self.lessor, request)
        if self.prefix_quotas.exist and request.key in self.prefix_quotas.covered:
            finish(self.prefix_quotas.charge_steps(self.store.view(), [request]))
        writing = self.store.write()
        prev_kv = execute_put(writing, self.store, request)
        if writing.lease_changes:
            self.lessor.follow(writing.lease_changes)
        return PutResponse(
            writing.end(), prev_kv if prev_kv is not None and request.prev_kv else None
        )

    def _put_as_txn(self, request: PutRequest) -> TxnResponse:
        response = self._put(request)
        self.store.counts.txns += 1
        return TxnResponse(response.revision, True, [response])

    def _delete_range(self, request: DeleteRangeRequest) -> Steps[DeleteRangeResponse]:
        yield from self.prefix_quotas.charge_steps(self.store.view(), [request])
        writing = self.store.write()
        response = yield from delete_steps(
            writing, self.store, request, needs_result=self._entry.needs_result
        )
        yield from end_steps(writing, self.lessor)
        return response

    def _txn(self, request: TxnRequest) -> Steps[TxnResponse]:
        return txn_steps(
            self.store,
            self.lessor,
            self.prefix_quotas,
            request,
            self._hit,
            needs_result=self._entry.needs_result,
        )

    def _compact(self, request: CompactionRequest, *, hashed: bool) -> CompactionResponse:
        job = self.store.compact(request.revision, hashed=hashed)
        for accepted in self.compaction_observers:
            accepted(job)
        return CompactionResponse(self.store.current_rev)

    def _grant(self, request: LeaseGrantRequest) -> LeaseGrantResponse:
        lease = self.lessor.grant(request.ID, request.TTL)
        return LeaseGrantResponse(self.store.current_rev, lease.ID, lease.TTL)

    def _revoke(self, request: LeaseRevokeRequest) -> Steps[LeaseRevokeResponse]:
        """Delete a lease's keys in ascending order, in one revision and in the lease's commit."""
        keys = yield from sorted_steps(self.lessor.attached(request.ID), key=bytes)
        view, writing = self.store.view(), self.store.write()
        for start in range(0, len(keys), keys_in_slice()):
            self._hit("apply.in_write")
            part = keys[start : start + keys_in_slice()]
            yield from self.prefix_quotas.release_steps(view, part)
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
        """Raise NotLeader unless the leader of `term` appended this entry itself.

        Only the leader tracks lease expiry. If it proposes to expire a lease and is then deposed,
        the proposal is forwarded to the new leader, which may have renewed the lease meanwhile.
        """
        if term != self._entry.term:
            raise NotLeader

    def _downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        self.downgrade.apply(request)
        return DowngradeResponse(self.store.current_rev)

    def _quota(self, request: QuotaRequest) -> RevisionResponse:
        self.quota.apply(request)
        return RevisionResponse(self.store.current_rev)

    def _prefix_quota(self, request: PrefixQuotaRequest) -> RevisionResponse:
        self.prefix_quotas.apply(self.store.view(), request)
        return RevisionResponse(self.store.current_rev)

    def _count_prefix(self, request: PrefixCountRequest) -> RevisionResponse:
        self.prefix_quotas.count(self.store.view(), request.prefix)
        return RevisionResponse(self.store.current_rev)

    def _alarm(self, request: AlarmRequest) -> AlarmResponse:
        if request.action == AlarmAction.ACTIVATE:
            by_operator = identity_of(self._entry.data) != CLUSTER
            alarms = self.alarms.activate(request.memberID, request.alarm, by_operator=by_operator)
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


def restored_applier(
    store: Store, hit: Callable[[str], None], *, hash_compactions: bool = False
) -> Applier:
    """Return an applier for a restored store, with the other tables loaded from its backend."""
    applier = Applier(store, hit, hash_compactions=hash_compactions)
    applier.restore(store)
    return applier


def _decode(index: int, data: bytes) -> Request:
    """Decode an entry. Operators see the error when they run an old version on a newer log."""
    try:
        return decode(data)[1]
    except ValueError as error:
        raise ValueError(f"this version cannot decode entry {index}: {error}") from error
