"""Quota: how many bytes of data this member may store.

This is the cluster-wide quota set with `eskerctl quota` if there is one, and the member's own
`--quota-backend-bytes` otherwise. Under `ulimit -v`, it is lowered to what fits.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from esker.node.apply.cluster_quota import ClusterQuota
from esker.node.replication.replica import Replica
from esker.node.storage.map_size import quota_bytes_max

log = logging.getLogger("esker.quota")


class Quota:
    """The effective quota.

    - `replicated`: whether a cluster-wide quota is set.
    - `bytes`: the quota in effect.
    - `lowered`: whether that is less than was set, because of `ulimit -v`.
    - `reclaimable()`: the history that is compacted as soon as its room is needed.
    - `_by_space`: history is compacted when its room is needed. A delete must then take no room, or
      it would force its own compaction (`mvcc/tombstones.py`).
    """

    def __init__(self, flag_bytes: int, cluster: ClusterQuota, *, by_space: bool = False) -> None:
        self.reclaimable: Callable[[], int] = int
        self._by_space = by_space
        self._flag_bytes = flag_bytes
        self._bytes_max = quota_bytes_max()
        self._cluster = cluster
        cluster.observers.append(self._changed)
        if self.replicated and cluster.bytes != flag_bytes:
            log.info(
                "the cluster-wide quota overrides --quota-backend-bytes",
                extra={"quota": cluster.bytes, "flag": flag_bytes},
            )
        self._warn_if_lowered()

    @property
    def replicated(self) -> bool:
        return self._cluster.bytes > 0

    @property
    def bytes(self) -> int:
        return min(self._cluster.bytes or self._flag_bytes, self._bytes_max)

    @property
    def lowered(self) -> bool:
        return (self._cluster.bytes or self._flag_bytes) > self._bytes_max

    def room(self, replica: Replica) -> int:
        """Return the bytes that are left; negative if the quota is exceeded."""
        used = replica.backend.size().in_use + replica.backend.pending_bytes()
        if self._by_space:
            used -= replica.store.index.tombstones.exempt
        return self.bytes - used

    def used(self, replica: Replica) -> int:
        return max(0, self.bytes - self.room(replica) - self.reclaimable())

    def _changed(self) -> None:
        log.info("quota changed", extra={"quota": self.bytes})
        self._warn_if_lowered()

    def _warn_if_lowered(self) -> None:
        if self.lowered:
            log.warning(
                "lowered the quota to what the limit on address space allows;"
                " raise `ulimit -v` or LimitAS=",
                extra={"quota": self.bytes},
            )
