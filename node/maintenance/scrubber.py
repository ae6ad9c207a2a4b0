"""Reads the whole database slowly, again and again, to find damage in rows that nobody reads.

Otherwise such damage could wait until the other members' copies have failed too. The backend does
the reading (`mvcc/lmdb/scrub.py`), and stops the member if it finds any.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.feature import Feature

log = logging.getLogger("esker.scrub")

_PAUSES_MIN = 100
_PAUSE_SECONDS_MAX = 5.0


class Scrubber(Feature):
    """Spreads each pass evenly over `interval_ms`; 0 disables it.

    - `progress`: the share of the rows that the current pass has verified.
    - `passes`: the number of passes that this process has finished.
    """

    def __init__(self, backend: LmdbBackend, interval_ms: int) -> None:
        self._backend = backend
        self._seconds = interval_ms / 1e3
        self.progress = 0.0
        self.passes = 0

    async def run(self) -> None:
        now = asyncio.get_running_loop().time
        pause = min(self._seconds / _PAUSES_MIN, _PAUSE_SECONDS_MAX)
        while self._seconds:
            started, self.progress = now(), 0.0
            while self.progress < 1:
                await asyncio.sleep(pause)
                due = min((now() - started) / self._seconds, 1)
                while self.progress < due:
                    self.progress = await wait_for_result(self._backend.scrub)
            self.passes += 1
            log.info("verified the whole database")
            await asyncio.sleep(started + self._seconds - now())

    def metrics(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "esker_scrub_progress_ratio",
            "Share of the database's rows that the current scrub has verified.",
            self.progress,
        )
        yield GaugeMetricFamily(
            "esker_scrubs_total",
            "Complete scrubs of the database, without damage.",
            self.passes,
        )
