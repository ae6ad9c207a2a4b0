"""SpaceAlarm: raises the NOSPACE alarm when this member has no room for a request, and clears it
when there is room again.

The quota limits the data of a member, without the free pages of its database file. The alarm is
replicated. As long as it is raised, every member refuses requests that make the database grow.
Deletes and compactions make room.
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
    """Proposes the changes of this member's alarm.

    - `_proposed`: a change is proposed and not answered yet.
    - `_ours`: the alarm was raised because of the quota, or before the start of this process. An
      alarm that an operator raises while this process runs is not cleared automatically.
    - `_caught_up`: this process has applied all entries that were committed before its start.
      Before that, an alarm of the previous process may still be in the log.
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
            self._consensus.linearizable(self._look)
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
                "clearing the alarm, because there is room again",
                extra={"in_use": used_bytes, "quota": self._quota.bytes},
            )
            self._propose(AlarmAction.DEACTIVATE)

    def _look(self, error: object) -> None:
        """Look for an alarm that was raised before the start of this process."""
        if error is None and not self._caught_up:
            self._caught_up = True
            self._ours |= self._alarms.raised(self._consensus.member_id, AlarmType.NOSPACE)
            self._check_soon()

    def _check_soon(self) -> None:
        """Check in the next turn of the event loop. The apply module calls this function while it
        executes entries, and must finish them before a new proposal.
        """
        asyncio.get_running_loop().call_soon(self.check)

    def _raise(self) -> None:
        member = self._consensus.member_id
        if not self._proposed and not self._alarms.raised(member, AlarmType.NOSPACE):
            log.warning("the quota is used up: raising an alarm", extra={"member": f"{member:x}"})
            self._ours = True
            self._propose(AlarmAction.ACTIVATE)

    def _propose(self, action: AlarmAction) -> None:
        self._proposed = True
        request = AlarmRequest(action, self._consensus.member_id, AlarmType.NOSPACE)
        self._consensus.propose(request, partial(self._answered, action), CLUSTER)

    def _answered(self, action: AlarmAction, result: object) -> None:
        self._proposed = False
        if isinstance(result, Exception):
            log.warning("the alarm was not changed", extra={"error": repr(result)})
        elif action is AlarmAction.DEACTIVATE:
            self._ours = False
