"""The state of `backup run` that its threads share, and the metrics that show it."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from esker.backup.catalog import Span
from esker.backup.files import Auth, File

log = logging.getLogger(__name__)

REPEAT_SECONDS = 60
"""A failure that lasts is logged again after this long."""
PATIENCE_SECONDS = 300.0
"""How long a comparison with the backup is retried. After that, its files may be unreadable for
good, as on a bad sector, and waiting would leave nothing that can be restored.
"""


@dataclass(eq=False)
class Source:
    """One watch on a member that is known to continue `generation`.

    - `stored`: the destination has accepted the changes up to this revision.
    - `auth`: the cluster's state in the last round.
    """

    generation: str
    endpoint: str
    stored: int = 0
    auth: Auth = field(default_factory=Auth)


@dataclass(eq=False)
class Status:
    """The keeper writes `snapshot`, `damaged`, `doubts` and `epochs`, and the shipper the rest.
    Both write `unreadable_since`. Times are Unix seconds.

    - `source`: the current watch, once it has caught up.
    - `snapshot`: the newest snapshot of the generation that was last looked at.
    - `damaged`: why a generation's files cannot be used, by generation.
    - `doubts`: why a new snapshot may not follow from a generation, by generation.
    - `unreadable_since`: when reading the backup back began to fail, by the monotonic clock.
    - `epochs`: how many the destination has.
    - `backed_up_at`, `revision`: the latest point that can be restored, or the start time.
    - `rounds`: how often the watch was found up to date.
    - `generations`: how often a new one had to be started.
    """

    started: bool = False
    source: Source | None = None
    snapshot: File | None = None
    damaged: dict[str, str] = field(default_factory=dict)
    doubts: dict[str, str] = field(default_factory=dict)
    unreadable_since: float | None = None
    epochs: int = 1
    backed_up_at: float = field(default_factory=time.time)
    revision: int = 0
    rounds: int = 0
    generations: int = 0
    _failures: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(
            ("cluster", "destination", "snapshot", "retention"), 0
        )
    )
    _logged_at: dict[str, dict[bool, float]] = field(default_factory=dict)
    _created_at: float = field(default_factory=time.time)

    def snapshot_name(self, generation: str) -> str:
        """Return the name of the generation's newest snapshot, or an empty string."""
        snapshot = self.snapshot
        return snapshot.name if snapshot and snapshot.name.startswith(generation) else ""

    def confirm(self, source: Source, revision: int, *, stored: bool) -> None:
        """Record that the watch is up to date, and whether the destination has all its changes."""
        self.source = source
        self.rounds += 1
        self.recovered("cluster")
        if not stored:
            return
        source.stored, snapshot = revision, self.snapshot
        if snapshot is None or not self.snapshot_name(source.generation):
            return
        if snapshot.auth.covers(source.auth) or not source.auth.enabled:
            self.backed_up_at, self.revision = time.time(), revision
        elif snapshot.time > self.backed_up_at:
            # A later point would be rejected, because no snapshot has its users and roles.
            self.backed_up_at, self.revision = snapshot.time, snapshot.last

    def lost_files(self, generation: str, reason: str, restorable: Span | None) -> None:
        """Record that the generation is damaged, and what is known to be left of it."""
        self.snapshot, self.damaged[generation] = None, reason
        self.backed_up_at = min(
            self.backed_up_at, restorable.end if restorable else self._created_at
        )
        self.revision = restorable.last if restorable else 0

    def may_retry_reading(self) -> bool:
        """Record a failure to read the backup back, and return whether it may still pass."""
        now = time.monotonic()
        self.unreadable_since = since = self.unreadable_since or now
        return now - since < PATIENCE_SECONDS

    def failed(self, part: str, reason: str, *, needs_operator: bool = False) -> None:
        """A failure that `needs_operator` is logged even right after one that did not."""
        self._failures[part] += 1
        times = self._logged_at.setdefault(part, {})
        if time.monotonic() - times.get(needs_operator, -REPEAT_SECONDS) >= REPEAT_SECONDS:
            times[needs_operator] = time.monotonic()
            log.warning("%s failed, retrying: %s", part, reason)

    def recovered(self, part: str) -> None:
        if self._logged_at.pop(part, None) is not None:
            log.info("%s works again", part)

    def collect(self) -> Iterator[Metric]:
        now, snapshot = time.time(), self.snapshot
        yield GaugeMetricFamily(
            "esker_backup_age_seconds",
            "Age of the latest point that can be restored.",
            now - self.backed_up_at,
        )
        yield GaugeMetricFamily(
            "esker_backup_snapshot_age_seconds",
            "Age of the newest snapshot.",
            now - (snapshot.time if snapshot else self._created_at),
        )
        yield GaugeMetricFamily(
            "esker_backup_revision", "The latest revision that can be restored.", self.revision
        )
        yield GaugeMetricFamily(
            "esker_backup_epochs",
            "Above 1, the backup keeps generations from before the cluster went backwards.",
            self.epochs,
        )
        yield CounterMetricFamily(
            "esker_backup_broken_histories",
            "Times that a compaction, a restore or unusable files forced a new generation.",
            self.generations,
        )
        failures = CounterMetricFamily("esker_backup_failures", "Failed attempts.", labels=["part"])
        for part, count in self._failures.items():
            failures.add_metric([part], count)
        yield failures
