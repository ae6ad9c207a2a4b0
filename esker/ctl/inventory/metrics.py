"""The queues' metrics. They come from a client, so they are the same for esker and etcd."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from math import inf

from prometheus_client.core import GaugeMetricFamily

from esker.client import BlockingClient, Error
from esker.ctl.inventory import rows
from esker.ctl.inventory.search import search

log = logging.getLogger(__name__)

SEARCH_SECONDS = 60
_STATES = ("ready", "delayed", "running", "dead")


class QueueMetrics:
    """A collector. Each scrape counts the jobs, and now and then one searches for queues."""

    def __init__(self, client: BlockingClient, prefixes: Sequence[bytes]) -> None:
        self._client, self._prefixes = client, prefixes
        self._lock = threading.Lock()
        self._names: list[bytes] = []
        self._gaps: list[str] = []
        self._search_at = -inf

    def collect(self) -> Iterator[GaugeMetricFamily]:
        try:
            with self._lock:
                queues = [rows.queue_row(self._client, name) for name in self._current_names()]
        except Error as error:
            log.warning("cannot read the queues: %s", error)
            queues = None
        yield from families(queues)

    def _current_names(self) -> list[bytes]:
        if time.monotonic() >= self._search_at:
            found = [search(self._client, prefix) for prefix in self._prefixes]
            self._names = sorted({name for each in found for name in each.queues})
            self._search_at = time.monotonic() + SEARCH_SECONDS
            gaps = [note for each in found for note in rows.gaps(each)]
            if gaps and not self._gaps:
                log.warning("%s", " ".join(gaps))
            self._gaps = gaps
        return self._names


def families(queues: Sequence[rows.QueueRow] | None) -> Iterator[GaugeMetricFamily]:
    """`queues` is None if they could not be read."""
    yield GaugeMetricFamily(
        "esker_queues_readable", "1 if the queues could be read.", int(queues is not None)
    )
    jobs = GaugeMetricFamily("esker_queue_jobs", "Jobs by state.", labels=["queue", "state"])
    age = GaugeMetricFamily(
        "esker_queue_age_seconds", "How long the oldest ready job has waited.", labels=["queue"]
    )
    for queue in queues or ():
        age.add_metric([queue.name], queue.age)
        for state in _STATES:
            jobs.add_metric([queue.name, state], getattr(queue, state))
    yield from (jobs, age)
