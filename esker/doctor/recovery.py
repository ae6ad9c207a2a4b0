"""Makes a full cluster writable again, in the five documented steps.

    1. read the revision            4. disarm the NOSPACE alarm
    2. compact the history          5. write a key to verify that writes succeed
    3. defragment each member, the leader last

etcd blocks requests for seconds while it defragments, so that step starts only when every member is
up and caught up. All of it is safe to interrupt and rerun. Learners are skipped, because they
reject defragmentation.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from esker.client import BlockingClient, Compacted, Error, rpcs
from esker.doctor.locate import locate
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    StatusResponse,
)
from esker.reporter import Reporter

LAG_MAX = 1000
"""A member is lagging if its applied index trails another member's by more than this."""
HEALTHY_SECONDS = 60.0
_POLL_SECONDS = 0.5
_SETTLE_SECONDS = 1.0

PROBE_KEY = b"eskerctl/space-recover"
"""The key that the last step writes and then deletes."""


class MemberState(NamedTuple):
    """A member's status. Sizes are in bytes. `quota` is 0 if not reported (etcd before 3.6)."""

    endpoint: str
    is_leader: bool
    is_learner: bool
    revision: int
    applied: int
    size: int
    in_use: int
    quota: int


class NotReady(Exception):
    """A member is down or lagging. The message says which."""


class Recovery:
    """A recovery that keeps the last `keep` revisions. Creating it changes nothing.

    - `before`: the members' status at the start.
    - `revision`: what to compact to; 0 for nothing.
    - `order`: the voters in the order to defragment them: followers first, the leader last.

    `untimed` is `client` with the timeout for slow steps. Everything here raises NotReady and the
    client's errors.
    """

    def __init__(self, client: BlockingClient, untimed: BlockingClient, keep: int) -> None:
        self._client, self._untimed = client, untimed
        started = (member for member in client.call(rpcs.MEMBER_LIST).members if member.clientURLs)
        self._members = sorted(started, key=lambda member: member.clientURLs)
        self.before = self._states()
        self.revision = max(0, max(state.revision for state in self.before) - keep)
        voters = [state for state in self.before if not state.is_learner]
        self.order = sorted(voters, key=lambda state: state.is_leader)

    def run(self, reporter: Reporter) -> Sequence[MemberState]:
        """Return the members' status afterwards. Raises NoSpace if the cluster is still full."""
        with reporter.waiting("compacting"):
            if self.revision:
                with suppress(Compacted):  # An earlier run or auto-compaction got there first.
                    self._untimed.call(rpcs.COMPACT, CompactionRequest(self.revision, True))
            self._wait_until_deleted()
        for state in self.order:
            with reporter.waiting(f"defragmenting {state.endpoint}"):
                self._untimed.at(state.endpoint).call(rpcs.DEFRAGMENT)
                self._healthy_states()
        self._disarm(reporter)
        self._untimed.put(PROBE_KEY, "writable")
        self._untimed.delete(PROBE_KEY)
        return self._states()

    def _states(self) -> list[MemberState]:
        try:
            states = [_state(*locate(self._client, member)) for member in self._members]
        except Error as error:
            problem = "a member is unreachable, and defragmentation needs all of them"
            raise NotReady(f"{problem}: {error}") from error
        newest = max(state.applied for state in states)
        for state in states:
            if (lag := newest - state.applied) > LAG_MAX:
                raise NotReady(f"{state.endpoint} is {lag} entries behind. Try again later")
        return states

    def _healthy_states(self) -> list[MemberState]:
        """Poll until every member is up and caught up."""
        deadline = time.monotonic() + HEALTHY_SECONDS
        while time.monotonic() < deadline:
            with suppress(NotReady):
                return self._states()
            time.sleep(_POLL_SECONDS)
        return self._states()

    def _wait_until_deleted(self) -> None:
        """Wait until the size in use has stopped falling on every member.

        Each member deletes compacted rows on its own, and only the one that took the request
        reports completion. Defragmenting earlier would copy the rest and leave the file large.
        """
        sizes = [state.in_use for state in self._healthy_states()]
        while True:
            time.sleep(_SETTLE_SECONDS)
            before, sizes = sizes, [state.in_use for state in self._healthy_states()]
            if all(now >= then for now, then in zip(sizes, before, strict=True)):
                return

    def _disarm(self, reporter: Reporter) -> None:
        """Disarm NOSPACE alarms. CORRUPT alarms stay active, because they need a repair."""
        for alarm in self._untimed.call(rpcs.ALARM).alarms:
            if alarm.alarm == AlarmType.NOSPACE:
                request = AlarmRequest(AlarmAction.DEACTIVATE, alarm.memberID, alarm.alarm)
                self._untimed.call(rpcs.ALARM, request)
            else:
                name = AlarmType(alarm.alarm).name
                reporter.note(f"The {name} alarm on member {alarm.memberID:x} stays active.")


def _state(endpoint: str, status: StatusResponse) -> MemberState:
    return MemberState(
        endpoint,
        status.header.member_id == status.leader,
        status.isLearner,
        status.revision,
        status.raftAppliedIndex or status.raftIndex,
        status.dbSize,
        status.dbSizeInUse or status.dbSize,
        status.dbSizeQuota,
    )
