"""Health checks for load balancers, orchestrators and operators. They need no authentication.

    /health   there is no alarm, there is a leader, and a key can be read
    /livez    the process can read its own data
    /readyz   the member is ready for client requests

A request can exclude alarms and checks by name. /livez and /readyz can also run a single check.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from esker.node.apply.alarm import Alarms
from esker.node.apply.requests import CLUSTER
from esker.node.kv.reader import Reader
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.node.server.counters import ApiCounters
from esker.protocol.messages import AlarmType, RangeRequest
from esker.protocol.status import status_of


class Report(NamedTuple):
    """The response of /livez or /readyz: 200 if `ok`, otherwise 503, with the body `text`."""

    ok: bool
    text: str


_CHECKS = {
    "livez": ("serializable_read",),
    "readyz": ("data_corruption", "serializable_read", "linearizable_read", "non_learner"),
}


class Health:
    def __init__(
        self, consensus: Consensus, reader: Reader, alarms: Alarms, counters: ApiCounters
    ) -> None:
        self._consensus = consensus
        self._reader = reader
        self._alarms = alarms
        self._counters = counters

    async def health(self, exclude: Collection[str] = (), *, serializable: bool = False) -> str:
        """Return why this member is unhealthy, or an empty string."""
        reason = await self._reason(exclude, serializable)
        if reason:
            self._counters.unhealthy += 1
        else:
            self._counters.healthy += 1
        return reason

    async def _reason(self, exclude: Collection[str], serializable: bool) -> str:
        for alarm in self._alarms.get(AlarmType.NONE):
            name = AlarmType(alarm.alarm).name
            if name not in exclude:
                return f"ALARM {name}"
        if not serializable and self._consensus.leader == 0:
            return "RAFT NO LEADER"
        failure = await self._read(serializable=serializable)
        return f"RANGE ERROR:{failure}" if failure else ""

    async def report(
        self, page: str, exclude: Collection[str] = (), *, only: str = "", verbose: bool = False
    ) -> Report | None:
        """Run the checks of `livez` or `readyz`, or just `only`. Return None if that does not
        exist.

        The body has a line per check if one has failed, or with `verbose`.
        """
        if only and only not in _CHECKS[page]:
            return None
        names = [only] if only else [name for name in _CHECKS[page] if name not in exclude]
        failures = {name: await self._failure(name) for name in names}
        ok = not any(failures.values())
        lines = [
            f"[-]{name} failed: {failure}\n" if failure else f"[+]{name} ok\n"
            for name, failure in failures.items()
        ]
        return Report(ok, ("".join(lines) if verbose or not ok else "") + ("ok\n" if ok else "\n"))

    async def _failure(self, check: str) -> str:
        """Return why a check fails, or an empty string."""
        if check == "data_corruption":
            return "alarm activated: CORRUPT" if self._alarms.get(AlarmType.CORRUPT) else ""
        if check == "non_learner":
            return "not supported for learner" if self._consensus.is_learner else ""
        return await self._read(serializable=check == "serializable_read")

    async def _read(self, *, serializable: bool) -> str:
        """Read one key, and return the error message or an empty string. The reader times out."""
        request = RangeRequest(key=b"\0", limit=1, serializable=serializable, keys_only=True)
        try:
            await wait_for_result(lambda done: self._reader.read(request, done, CLUSTER))
        except Exception as error:
            return status_of(error).text
        return ""
