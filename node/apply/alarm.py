"""Alarms: protect the cluster when a member has no space left or has damaged data.

An alarm has a member and a type. A member proposes an alarm when its database is full
(`node/space/alarm.py`), and the leader when the data of the members differ
(`node/maintenance/corruption_check.py`). An alarm is raised and cleared by entries of the log, so
all members have the same alarms. Each alarm is one row in the database.

- While a NOSPACE alarm is raised, requests that make the store grow are refused: puts, transactions
  with a put in either branch, and lease grants. Deletes and compactions, which free space, are
  executed.
- While a CORRUPT alarm is raised, every change of keys and leases is refused, until an operator has
  looked at the data.

Whether the apply module refuses a request depends only on these rows. If it depended on the size of
the database file, which differs between the members, some members would execute the request and
others would not.
"""

from __future__ import annotations

from esker.mvcc.backend import Backend
from esker.node.api.errors import Corrupt, NoSpace
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.api.messages import (
    AlarmMember,
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from esker.node.apply.requests import Request
from esker.node.apply.schema import ALARM, END, FIRST, alarm_key, alarm_of

_REFUSED_BY_CORRUPT = (
    PutRequest,
    DeleteRangeRequest,
    TxnRequest,
    CompactionRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseExpireRequest,
)


class Alarms:
    """The raised alarms.

    `nospace` and `corrupt` say whether any member has an alarm of that type. They are plain
    attributes, because they are read for every entry. They change together with the rows.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._raised: set[AlarmMember] = set()
        self.nospace = False
        self.corrupt = False

    def restore(self) -> None:
        """Load the rows. An alarm stays raised after a restart and after a change of the quota."""
        rows = self._backend.range(ALARM, FIRST, END, 0)
        self._raised = {AlarmMember(*alarm_of(key)) for key, _ in rows}
        self._refresh()

    def get(self, alarm: int = AlarmType.NONE) -> list[AlarmMember]:
        """Return the raised alarms of one type, or all alarms for NONE, ascending by member and
        type.
        """
        raised = sorted(self._raised)
        return [each for each in raised if alarm in (AlarmType.NONE, each.alarm)]

    def raised(self, member: int, alarm: int) -> bool:
        return AlarmMember(member, alarm) in self._raised

    def activate(self, member: int, alarm: int) -> list[AlarmMember]:
        """Raise an alarm and return it, even if it was raised already. If `alarm` is NONE, raise no
        alarm and return an empty list.
        """
        if alarm == AlarmType.NONE:
            return []
        each = AlarmMember(member, alarm)
        if each not in self._raised:
            self._raised.add(each)
            self._backend.put(ALARM, alarm_key(member, alarm), b"")
            self._refresh()
        return [each]

    def deactivate(self, member: int, alarm: int) -> list[AlarmMember]:
        """Clear one alarm, and return it if it was raised."""
        each = AlarmMember(member, alarm)
        if each not in self._raised:
            return []
        self._raised.remove(each)
        self._backend.delete(ALARM, alarm_key(member, alarm))
        self._refresh()
        return [each]

    def check(self, request: Request) -> None:
        """Raise Corrupt or NoSpace if an alarm forbids `request`. Corrupt comes first."""
        if self.corrupt and isinstance(request, _REFUSED_BY_CORRUPT):
            raise Corrupt
        if self.nospace and grows(request):
            raise NoSpace

    def check_invariants(self) -> None:
        types = {each.alarm for each in self._raised}
        assert self.nospace == (AlarmType.NOSPACE in types), (self.nospace, types)
        assert self.corrupt == (AlarmType.CORRUPT in types), (self.corrupt, types)

    def _refresh(self) -> None:
        types = {each.alarm for each in self._raised}
        self.nospace = AlarmType.NOSPACE in types
        self.corrupt = AlarmType.CORRUPT in types


def grows(request: Request) -> bool:
    """Return whether a NOSPACE alarm forbids `request`: a put, a lease grant, or a transaction
    with a put.
    """
    if isinstance(request, TxnRequest):
        return puts_something(request)
    return isinstance(request, PutRequest | LeaseGrantRequest)


def puts_something(request: TxnRequest) -> bool:
    """Return whether any branch has a put, including the branches of nested transactions."""
    return any(
        op.request_put is not None
        or (op.request_txn is not None and puts_something(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )
