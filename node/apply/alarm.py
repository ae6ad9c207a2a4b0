"""Alarms protect the cluster when a member is out of space or has corrupt data.

An alarm is a (member, type) pair, stored as one row. A member proposes NOSPACE when its database is
full (`node/space/alarm.py`), and the leader proposes CORRUPT when members' data differs
(`node/maintenance/corruption_check.py`). Alarms are raised and cleared through the log. The row
records whether an operator raised it, because members clear only their own alarms.

- NOSPACE rejects requests that grow the store: puts, transactions with a put in either branch, and
  lease grants. Deletes and compactions still work.
- CORRUPT rejects every change to keys and leases until an operator clears it.

Apply decides based on these rows alone. File sizes differ between members, so deciding on those
would make some members execute a request that others reject.
"""

from __future__ import annotations

from esker.mvcc.backend import Backend
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.requests import Request
from esker.node.apply.schema import ALARM, END, FIRST, alarm_key, alarm_of
from esker.protocol import messages as m
from esker.protocol.errors import Corrupt, NoSpace

_BY_OPERATOR = b"operator"
_REJECTED_WHEN_CORRUPT = (
    m.PutRequest,
    m.DeleteRangeRequest,
    m.TxnRequest,
    m.CompactionRequest,
    m.LeaseGrantRequest,
    m.LeaseRevokeRequest,
    LeaseExpireRequest,
)


class Alarms:
    """The active alarms.

    `nospace` and `corrupt` say whether any member has an alarm of that type. They mirror the rows
    as plain attributes because they are read for every entry.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._raised: dict[m.AlarmMember, bytes] = {}
        self.nospace = False
        self.corrupt = False

    def restore(self) -> None:
        """Load the rows. Alarms survive restarts and quota changes."""
        rows = self._backend.range(ALARM, FIRST, END, 0)
        self._raised = {m.AlarmMember(*alarm_of(key)): origin for key, origin in rows}
        self._refresh()

    def get(self, alarm: int = m.AlarmType.NONE) -> list[m.AlarmMember]:
        """The active alarms of one type, or of all types for NONE, sorted by member and type."""
        raised = sorted(self._raised)
        return [each for each in raised if alarm in (m.AlarmType.NONE, each.alarm)]

    def raised(self, member: int, alarm: int) -> bool:
        return m.AlarmMember(member, alarm) in self._raised

    def out_of_space(self) -> list[int]:
        """The members whose NOSPACE alarm was raised by their quota, not by an operator."""
        return [each.memberID for each in self.get(m.AlarmType.NOSPACE) if not self._raised[each]]

    def activate(
        self, member: int, alarm: int, *, by_operator: bool = False
    ) -> list[m.AlarmMember]:
        """Raise an alarm and return it, even if it was already active. NONE is a no-op."""
        if alarm == m.AlarmType.NONE:
            return []
        each = m.AlarmMember(member, alarm)
        if each not in self._raised:
            self._raised[each] = origin = _BY_OPERATOR if by_operator else b""
            self._backend.put(ALARM, alarm_key(member, alarm), origin)
            self._refresh()
        return [each]

    def deactivate(self, member: int, alarm: int) -> list[m.AlarmMember]:
        """Clear an alarm, and return it if it was active."""
        each = m.AlarmMember(member, alarm)
        if each not in self._raised:
            return []
        del self._raised[each]
        self._backend.delete(ALARM, alarm_key(member, alarm))
        self._refresh()
        return [each]

    def check(self, request: Request) -> None:
        """Raise Corrupt or NoSpace, in that order of precedence, if an alarm forbids `request`."""
        if self.corrupt and isinstance(request, _REJECTED_WHEN_CORRUPT):
            raise Corrupt
        if self.nospace and grows(request):
            raise NoSpace

    def check_invariants(self) -> None:
        types = {each.alarm for each in self._raised}
        assert self.nospace == (m.AlarmType.NOSPACE in types), (self.nospace, types)
        assert self.corrupt == (m.AlarmType.CORRUPT in types), (self.corrupt, types)

    def _refresh(self) -> None:
        types = {each.alarm for each in self._raised}
        self.nospace = m.AlarmType.NOSPACE in types
        self.corrupt = m.AlarmType.CORRUPT in types


def grows(request: Request) -> bool:
    """Whether `request` is a put, a lease grant, or a transaction with a put."""
    if isinstance(request, m.TxnRequest):
        return puts_something(request)
    return isinstance(request, m.PutRequest | m.LeaseGrantRequest)


def puts_something(request: m.TxnRequest) -> bool:
    """Whether any branch, at any depth, contains a put."""
    return any(
        op.request_put is not None
        or (op.request_txn is not None and puts_something(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )
