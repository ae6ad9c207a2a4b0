"""SpaceDiagnosis: says why the database is full, in the log and beside the error of each refused
request.

The sizes are known at once. To find the largest prefix, a process of its own reads the database
(`node/space/reports.py`), which takes some seconds. It does so when the alarm NOSPACE is raised,
and every few minutes while it stays, because an operator deletes keys meanwhile.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Mapping
from typing import Any

from esker.node.api.errors import ApplyError
from esker.node.apply.alarm import Alarms
from esker.node.auth.access import AccessControl
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.replication.quota import Quota
from esker.node.runtime.sizes import human_bytes
from esker.node.space.alarm import CLEAR_SHARE
from esker.node.space.reports import SpaceReports

log = logging.getLogger("esker.space")

CHECK_SECONDS = 1.0
AGAIN_SECONDS = 300.0
"""The time between two analyses for the same alarm."""
MAIN_SHARE = 0.5
"""A part of a prefix is named instead of the prefix if it has more than this share of its bytes."""
PREFIX_LENGTH_MAX = 200


class SpaceDiagnosis:
    """
    - `_found`: the facts that the analysis has found. It is empty before the end of the analysis,
      and without an alarm.
    - `_next`: the time of the next analysis.
    - `_logged`: the log has the reason for the present alarm.
    """

    def __init__(
        self,
        quota: Quota,
        alarms: Alarms,
        database: MaintenanceOperations,
        reports: SpaceReports,
        access: AccessControl,
    ) -> None:
        self._quota = quota
        self._alarms = alarms
        self._database = database
        self._reports = reports
        self._access = access
        self._found: dict[str, str] = {}
        self._next = 0.0
        self._logged = False

    def facts(self) -> dict[str, str]:
        """Return the facts for a client, sizes in bytes. The names of keys are left out while
        authentication is on, because the client may have no permission to read them.

        If there is room, an operator has raised the alarm. Then the sizes explain nothing, and the
        result is empty.
        """
        if self._database.size().in_use < CLEAR_SHARE * self._quota.bytes:
            return {}
        facts = self._known()
        if self._access.enabled:
            facts.pop("largest_prefix", None)
        return facts

    def _known(self) -> dict[str, str]:
        sizes = {"quota": str(self._quota.bytes), "in_use": str(self._database.size().in_use)}
        return sizes | self._found

    async def run(self) -> None:
        """Explain each alarm, until the task is cancelled."""
        now = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            if not self._alarms.nospace:
                self._found, self._next, self._logged = {}, 0.0, False
            elif now() >= self._next:
                await self._explain()
                self._next = now() + AGAIN_SECONDS

    async def _explain(self) -> None:
        try:
            _, report = await self._reports.report(b"", progress=False)
        except ApplyError as error:
            log.warning("the database was not analysed", extra={"error": str(error)})
            return
        self._found = found_in(json.loads(report))
        if not self._logged:
            log.warning(sentence(self._known()))
            self._logged = True


def found_in(report: Mapping[str, Any]) -> dict[str, str]:
    """Return the bytes that a compaction would free, and the largest prefix with its bytes."""
    largest = report["tree"]
    while parts := largest["parts"]:
        part = max(parts, key=lambda part: part["size"])
        # The prefixes "" and "/" would not tell the operator where to look.
        if largest["prefix"].strip("/") and part["size"] <= MAIN_SHARE * largest["size"]:
            break
        largest = part
    return {
        "reclaimable": str(report["compaction_frees"]),
        "largest_prefix": largest["prefix"][:PREFIX_LENGTH_MAX],
        "largest_prefix_bytes": str(largest["size"]),
    }


def sentence(facts: Mapping[str, str]) -> str:
    """Return the facts as a sentence for the log."""
    size = {name: human_bytes(int(facts[name])) for name in facts if name != "largest_prefix"}
    prefix = f"the prefix {facts['largest_prefix']!r}" if facts["largest_prefix"] else "all keys"
    return (
        f"clients cannot write, because of the alarm NOSPACE: {size['in_use']} of the quota"
        f" of {size['quota']} are in use, of which a compaction frees"
        f" {size['reclaimable']}, and {prefix} has {size['largest_prefix_bytes']}"
    )
