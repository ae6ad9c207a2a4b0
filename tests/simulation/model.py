"""Extends the store's reference model with the rest of the log: auth, alarms and lease expiry."""

from __future__ import annotations

from typing import Any

from esker.node.api.log_messages import AuthTokenRequest, LeaseCheckpointRequest, LeaseExpireRequest
from esker.node.apply.requests import decode, identity_of
from esker.node.apply.responses import AuthTokenResponse
from esker.protocol.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RevisionResponse,
    TxnRequest,
)
from tests.model import Model, Rejected
from tests.simulation.accounts import CHANGES, Accounts


class LogModel(Model):
    """The expected state of every member. `apply` takes the entries in log order."""

    def __init__(self) -> None:
        super().__init__()
        self.alarms: set[tuple[int, int]] = set()
        self.accounts = Accounts()
        self._index = 0
        self._term = 0
        self._caller: Any = None

    def apply(self, index: int, term: int, data: bytes) -> Any:
        """Apply one entry. Return its response, the name of its error, or None if not modelled."""
        self._index, self._term, self._caller = index, term, identity_of(data)
        return self.execute(decode(data)[1])

    def holds_lock(self, key: bytes, prefix: bytes, now: int) -> bool:
        """Whether `key` is the oldest key with this prefix, and so holds the lock."""
        own = self.state(key, now)
        rivals = [self.state(each, now) for each in self.versions if each.startswith(prefix)]
        created = [kv.create_revision for kv in rivals if kv is not None]
        return own is not None and own.create_revision == min(created)

    def _dispatch(self, request: Any) -> Any:
        self.accounts.check(self._caller, request, self._keys_of)
        if _needs_space(request) and any(kind == AlarmType.NOSPACE for _, kind in self.alarms):
            raise Rejected("NoSpace")
        match request:
            case LeaseExpireRequest() | LeaseCheckpointRequest() if request.term != self._term:
                raise Rejected("NotLeader")
            case LeaseExpireRequest():
                return self._revoke(LeaseRevokeRequest(request.ID))
            case LeaseCheckpointRequest():
                return RevisionResponse(self.revision)
            case AlarmRequest(action=AlarmAction.ACTIVATE):
                self.alarms.add((request.memberID, request.alarm))
            case AlarmRequest(action=AlarmAction.DEACTIVATE):
                self.alarms.discard((request.memberID, request.alarm))
            case _ if type(request) in CHANGES:
                self.accounts = self.accounts.after(self._index, request)
                if isinstance(request, AuthTokenRequest):
                    return AuthTokenResponse(self._index)
                return RevisionResponse(self.revision)
        return super()._dispatch(request)


def _needs_space(request: Any) -> bool:
    """Whether a request could add data. For a txn, both branches count, at any depth."""
    if isinstance(request, TxnRequest):
        ops = request.success + request.failure
        return any(_needs_space(op.request_put or op.request_txn) for op in ops)
    return isinstance(request, PutRequest | LeaseGrantRequest)
