"""Raises the NOSPACE alarm when a request would exceed the quota, and clears it when there is room.

The quota counts bytes in use, not free pages. The alarm is replicated: while it is raised, every
member rejects requests that grow the database. Deletes and compactions still work.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from esker.node.api.messages import AlarmAction, AlarmRequest, AlarmType
from esker.node.apply.alarm import Alarms
from esker.node.apply.requests import CLUSTER
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.replication.admission import Admission
from esker.node.replication.consensus import Consensus
from esker.node.replication.quota import Quota

log = logging.getLogger("esker.alarm")

CLEAR_SHARE = 0.8
"""The alarm is cleared when less than this share of the quota is in use."""


class SpaceAlarm:
    """Proposes raising and clearing this member's alarm.

    - `_proposed`: a proposal is in flight.
    - `_ours`: the alarm was raised by the quota, or before this process started. An alarm that an
      operator raises while this process runs is not cleared automatically.
    - `_caught_up`: every entry committed before startup is applied. Until then, an alarm from the
      previous process may still be in the log.
    """

    def __init__(
        self,
        quota: Quota,
        consensus: Consensus,
        alarms: Alarms,
        admission: Admission,
        database: MaintenanceOperations,
    ) -> None:
        self._quota = quota
        self._database = database
        self._consensus = consensus
        self._alarms = alarms
        self._proposed = False
        self._ours = self._caught_up = False
        admission.full_observers.append(self._raise)
        quota.observers.append(self._check_soon)

    def check(self) -> None:
        """Clear the alarm if enough of the quota is free."""
        if not self._caught_up:
            self._consensus.linearizable(self._adopt_alarm)
            return
        member = self._consensus.member_id
        used_bytes = self._database.size().in_use
        if (
            self._ours
            and not self._proposed
            and used_bytes < CLEAR_SHARE * self._quota.bytes
            and self._alarms.raised(member, AlarmType.NOSPACE)
        ):
            log.info(
                "clearing the NOSPACE alarm: enough space is free again",
                extra={"in_use": used_bytes, "quota": self._quota.bytes},
            )
            self._propose(AlarmAction.DEACTIVATE)

    def _adopt_alarm(self, error: object) -> None:
        """Take ownership of an alarm that was raised before this process started."""
        if error is None and not self._caught_up:
            self._caught_up = True
            self._ours |= self._alarms.raised(self._consensus.member_id, AlarmType.NOSPACE)
            self._check_soon()

    def _check_soon(self) -> None:
        """Check in the next loop iteration. The caller may be applying entries, and must finish
        before anything new is proposed.
        """
        asyncio.get_running_loop().call_soon(self.check)

    def _raise(self) -> None:
        member = self._consensus.member_id
        if not self._proposed and not self._alarms.raised(member, AlarmType.NOSPACE):
            log.warning(
                "quota exceeded; raising the NOSPACE alarm", extra={"member": f"{member:x}"}
            )
            self._ours = True
            self._propose(AlarmAction.ACTIVATE)

    def _propose(self, action: AlarmAction) -> None:
        self._proposed = True
        request = AlarmRequest(action, self._consensus.member_id, AlarmType.NOSPACE)
        self._consensus.propose(request, partial(self._proposal_done, action), CLUSTER)

    def _proposal_done(self, action: AlarmAction, result: object) -> None:
        self._proposed = False
        if isinstance(result, Exception):
            log.warning("failed to update the NOSPACE alarm", extra={"error": repr(result)})
        elif action is AlarmAction.DEACTIVATE:
            self._ours = False
