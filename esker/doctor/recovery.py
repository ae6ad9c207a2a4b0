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
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from esker.client import BlockingClient, Compacted, Error, OutcomeUnknown, Unavailable, rpcs
from esker.doctor.locate import locate
from esker.protocol import messages as m
from esker.snapshots.reporter import Reporter
from esker.tool_error import ToolError

LAG_MAX = 1000
"""A member is lagging if its applied index trails another member's by more than this."""
HEALTHY_SECONDS = 60.0
_POLL_SECONDS = 0.5
_SETTLE_SECONDS = 1.0

PROBE_KEY = b"eskerctl/space-recover"
"""The key that the last step writes and then deletes."""


class MemberState(NamedTuple):
    """A member's status. Sizes are in bytes. `quota` is 0 if not reported (etcd before 3.6)."""

    id: int
    endpoint: str
    is_leader: bool
    is_learner: bool
    revision: int
    applied: int
    size: int
    in_use: int
    quota: int


class NotReady(ToolError):
    """A member is down or lagging. The message says which."""


class Recovery:
    """A recovery that keeps the last `keep` revisions. Creating it changes nothing.

    - `before`: the members' status at the start.
    - `revision`: what to compact to; 0 for nothing.
    - `order`: the voters in the order to defragment them: followers first, the leader last.

    `untimed` is `client` with the timeout for slow steps. Everything here raises NotReady and the
    client's errors.

    With `relayed`, an esker member passes the requests on to the others. They defragment without
    blocking, so those that are down or lagging need not be waited for.
    """

    def __init__(
        self, client: BlockingClient, untimed: BlockingClient, keep: int, *, relayed: bool = False
    ) -> None:
        self._client, self._untimed, self._relayed = client, untimed, relayed
        started = (member for member in client.call(rpcs.MEMBER_LIST).members if member.name)
        self._members = sorted(started, key=lambda member: member.clientURLs)
        self.before = self._states()
        self.revision = max([0, *(state.revision - keep for state in self.before)])
        voters = [state for state in self.before if not state.is_learner]
        self.order = sorted(voters, key=lambda state: state.is_leader)

    def run(self, reporter: Reporter) -> Sequence[MemberState]:
        """Return the members' status afterwards. Raises NoSpace if the cluster is still full."""
        with reporter.waiting("compacting"):
            self.compact(self.revision)
        for state in self.order:
            with reporter.waiting(f"defragmenting {state.endpoint}"):
                self.defragment(state)
        states = self._healthy_states()  # The writes that have waited may make a member lag.
        self.reopen(reporter)
        return states

    def defragment(self, state: MemberState) -> MemberState:
        """Defragment one member, and return its status afterwards."""
        if self._relayed:
            self._untimed.call(rpcs.MEMBER_DEFRAGMENT, m.MemberRequest(state.id))
        else:
            self._untimed.at(state.endpoint).call(rpcs.DEFRAGMENT)
        return next((each for each in self._healthy_states() if each.id == state.id), state)

    def _relayed_states(self) -> Iterator[MemberState]:
        client = self._client.with_options(retry_timeout=0)
        for member in self._members:
            with suppress(Unavailable, OutcomeUnknown):
                # The response's header is that of the member that relays it.
                status = client.call(rpcs.MEMBER_STATUS, m.MemberRequest(member.ID))
                yield _state(member.ID, member.name, status)

    def _states(self) -> list[MemberState]:
        if self._relayed:
            return list(self._relayed_states())
        try:
            states = [_state(each.ID, *locate(self._client, each)) for each in self._members]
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

    def compact(self, revision: int) -> None:
        """Compact, and wait until the size in use has stopped falling on every member.

        Each member deletes compacted rows on its own, and only the one that took the request
        reports completion. Defragmenting earlier would copy the rest and leave the file large.
        """
        if revision:
            with suppress(Compacted):  # An earlier run or auto-compaction got there first.
                self._untimed.call(rpcs.COMPACT, m.CompactionRequest(revision, True))
        sizes: dict[int, int] = {}
        while True:
            before, sizes = sizes, {state.id: state.in_use for state in self._healthy_states()}
            if all(size >= before.get(member, inf) for member, size in sizes.items()):
                return
            time.sleep(_SETTLE_SECONDS)

    def reopen(self, reporter: Reporter) -> None:
        """Disarm NOSPACE alarms, and write the test key. A CORRUPT alarm needs a repair instead."""
        for alarm in self._untimed.call(rpcs.ALARM).alarms:
            if alarm.alarm == m.AlarmType.NOSPACE:
                request = m.AlarmRequest(m.AlarmAction.DEACTIVATE, alarm.memberID, alarm.alarm)
                self._untimed.call(rpcs.ALARM, request)
            else:
                name = m.AlarmType(alarm.alarm).name
                reporter.note(f"The {name} alarm on member {alarm.memberID:x} stays active.")
        self._untimed.put(PROBE_KEY, "writable")
        self._untimed.delete(PROBE_KEY)


def _state(member: int, endpoint: str, status: m.StatusResponse) -> MemberState:
    return MemberState(
        member,
        endpoint,
        member == status.leader,
        status.isLearner,
        status.revision,
        status.raftAppliedIndex or status.raftIndex,
        status.dbSize,
        status.dbSizeInUse or status.dbSize,
        status.dbSizeQuota,
    )
