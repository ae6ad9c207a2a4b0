"""The part of prefix quotas that depends on time; `node/apply/prefix_quotas.py` enforces them.

The leader proposes the entries that count a new quota's keys, one at a time, so a client's write
waits for at most one of them. Their progress is replicated, and a new leader simply continues.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from esker.node.api.log_messages import PrefixCountRequest
from esker.node.apply.prefix_quotas import PrefixQuotas
from esker.node.apply.requests import CLUSTER
from esker.node.replication.consensus import Consensus
from esker.node.runtime.feature import Feature
from esker.protocol.errors import PrefixQuotaExceeded
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.quota")


class PrefixQuotaMonitor(Feature):
    """Drives unfinished counts, and reports rejected writes.

    `rejected`: how many writes each prefix's quota has rejected since this process started.
    """

    def __init__(self, quotas: PrefixQuotas, consensus: Consensus) -> None:
        self.quotas = quotas
        self.rejected = Counter[bytes]()
        self._consensus = consensus
        self._loop = asyncio.get_running_loop()
        self._warnings = ThrottledWarnings(log, self._loop.time)
        self._proposed = False
        quotas.rejection_observers.append(self._report)

    def sweep(self) -> None:
        """Continue an unfinished count, and forget removed quotas."""
        for prefix in self.rejected.keys() - {quota.prefix for quota in self.quotas.all()}:
            del self.rejected[prefix]
        if self._consensus.is_leader and not self._proposed and (quota := self.quotas.uncounted()):
            self._proposed = True
            self._consensus.propose(PrefixCountRequest(quota.prefix), self._counted, CLUSTER)

    def metrics(self) -> Iterator[Metric]:
        def gauge(name: str, description: str) -> GaugeMetricFamily:
            return GaugeMetricFamily("esker_prefix_quota_" + name, description, labels=["prefix"])

        max_bytes = gauge("max_bytes", "A prefix's limit on live bytes.")
        used_bytes = gauge("used_bytes", "Size of the live keys and values under a prefix.")
        max_keys = gauge("max_keys", "A prefix's limit on live keys, if it has one.")
        used_keys = gauge("used_keys", "Number of live keys under a prefix.")
        rejected = CounterMetricFamily(
            "esker_prefix_quota_rejected_total",
            "Writes that a prefix's quota rejected, through any member.",
            labels=["prefix"],
        )
        for quota in self.quotas.all():
            label = [quota.prefix.decode()]
            max_bytes.add_metric(label, quota.max_bytes)
            used_bytes.add_metric(label, quota.used_bytes)
            if quota.max_keys:
                max_keys.add_metric(label, quota.max_keys)
            used_keys.add_metric(label, quota.used_keys)
            rejected.add_metric(label, self.rejected[quota.prefix])
        yield from (max_bytes, used_bytes, max_keys, used_keys, rejected)

    def _counted(self, result: object) -> None:
        self._proposed = False
        if isinstance(result, Exception):
            log.debug("failed to count a prefix; retrying", extra={"error": repr(result)})
        else:
            # We are being called from apply, which must finish before anything new is proposed.
            self._loop.call_soon(self.sweep)

    def _report(self, error: PrefixQuotaExceeded) -> None:
        self.rejected[error.prefix] += 1
        self._warnings.warn(
            f"rejecting writes under the prefix {error.prefix.decode()!r}:"
            f" they exceed its quota of {error.limit} {error.unit}"
        )
