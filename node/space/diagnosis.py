"""Explains why the database is full, in the log and in the error details of rejected requests.

The sizes are available immediately. Finding the largest prefix takes a separate process some
seconds (`reports`). That runs when the NOSPACE alarm is raised, and again after a compaction, which
makes its figures obsolete.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from esker.node.auth.access import AccessControl
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica
from esker.node.runtime.feature import Feature
from esker.node.space.reports import SpaceReports
from esker.objects.units import human_bytes
from esker.protocol.errors import ApplyError

log = logging.getLogger("esker.space")

CHECK_SECONDS = 1.0
REANALYZE_SECONDS = 10.0
"""The minimum pause between two analyses."""
MAIN_SHARE = 0.5
"""Report a longer prefix instead of its parent if it has more than this share of the bytes."""
PREFIX_LENGTH_MAX = 200


@dataclass(eq=False)
class SpaceDiagnosis(Feature):
    """Explains the current NOSPACE alarm.

    - `_found`: the last analysis's findings. They hold while the store's compact revision is
      `_compacted`, which is None without an alarm and before its first analysis.
    - `_next`: the earliest time for the next analysis.
    """

    quota: Quota
    replica: Replica
    database: MaintenanceOperations
    reports: SpaceReports
    access: AccessControl

    def __post_init__(self) -> None:
        self._alarms = self.replica.applier.alarms
        self._found: dict[str, str] = {}
        self._next = 0.0
        self._compacted: int | None = None

    def facts(self) -> dict[str, str]:
        """Return the error details for a client, with sizes in bytes. The prefix is omitted while
        authentication is enabled, because the client may not be allowed to read it.

        If an operator raised the alarm, sizes explain nothing, so return none.
        """
        if self._alarms.nospace and not self._alarms.out_of_space():
            return {}
        facts = self._known()
        if self.access.enabled:
            facts.pop("largest_prefix", None)
        return facts

    def _known(self) -> dict[str, str]:
        facts = {"quota": str(self.quota.bytes), "in_use": str(self.database.size().in_use)}
        if members := self._alarms.out_of_space():
            facts["raised_by"] = ",".join(f"{member:x}" for member in members)
        is_current = self._compacted == self.replica.store.finished_compact_rev
        return facts | self._found if is_current else facts

    async def run(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            if not self._alarms.nospace:
                self._compacted = None
            elif self._compacted != self.replica.store.finished_compact_rev and now() >= self._next:
                await self._explain()
                self._next = now() + REANALYZE_SECONDS

    async def _explain(self) -> None:
        compacted = self.replica.store.finished_compact_rev
        try:
            _, report = await self.reports.report(b"", progress=False, fresh=True)
        except ApplyError as error:
            log.warning("failed to analyze the database", extra={"error": str(error)})
            return
        parsed, is_first = json.loads(report), self._compacted is None
        self._found, self._compacted = findings(parsed), compacted
        if is_first and self._alarms.nospace:
            culprits = [each for each in parsed["findings"] if not each["normal"]]
            causes = [each["text"] for each in culprits or parsed["findings"][:1]]
            facts = self._known() | self._found
            fields = {
                "raised_by": facts.pop("raised_by", "an operator"),
                "verdict": facts.pop("verdict"),
                "causes": " ".join(causes[:3]),
            }
            log.warning(log_message(facts), extra=fields)


def findings(report: Mapping[str, Any]) -> dict[str, str]:
    """Return the verdict, what a compaction would free, and the largest prefix with its bytes."""
    largest = report["tree"]
    while parts := largest["parts"]:
        part = max(parts, key=lambda part: part["size"])
        # The prefixes "" and "/" would not tell the operator where to look.
        if largest["prefix"].strip("/") and part["size"] <= MAIN_SHARE * largest["size"]:
            break
        largest = part
    return {
        "verdict": report["verdict"]["text"],
        "reclaimable": str(report["compaction_frees"]),
        "largest_prefix": largest["prefix"][:PREFIX_LENGTH_MAX],
        "largest_prefix_bytes": str(largest["size"]),
    }


def log_message(facts: Mapping[str, str]) -> str:
    size = {name: human_bytes(int(facts[name])) for name in facts if name != "largest_prefix"}
    prefix = f"prefix {facts['largest_prefix']!r}" if facts["largest_prefix"] else "the keyspace"
    return (
        f"NOSPACE alarm blocks writes: {size['in_use']} of the {size['quota']} quota is in use,"
        f" compaction would free {size['reclaimable']},"
        f" and {prefix} holds {size['largest_prefix_bytes']}"
    )
