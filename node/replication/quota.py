"""Quota: how many bytes of data this member may store.

This is the cluster-wide quota set with `eskerctl quota` if there is one, and the member's own
`--quota-backend-bytes` otherwise.
"""

from __future__ import annotations

import logging

from esker.node.apply.cluster_quota import ClusterQuota
from esker.node.replication.replica import Replica

log = logging.getLogger("esker.quota")


class Quota:
    """The effective quota.

    - `replicated`: whether a cluster-wide quota is set.
    - `bytes`: the quota in effect.
    - `_by_space`: history is compacted when its room is needed. A delete must then take no room, or
      it would force its own compaction (`mvcc/tombstones.py`).
    """

    def __init__(self, flag_bytes: int, cluster: ClusterQuota, *, by_space: bool = False) -> None:
        self._by_space = by_space
        self._flag_bytes = flag_bytes
        self._cluster = cluster
        cluster.observers.append(self._changed)
        if self.replicated and self.bytes != flag_bytes:
            log.info(
                "the cluster-wide quota overrides --quota-backend-bytes",
                extra={"quota": self.bytes, "flag": flag_bytes},
            )

    @property
    def replicated(self) -> bool:
        return self._cluster.bytes > 0

    @property
    def bytes(self) -> int:
        return self._cluster.bytes or self._flag_bytes

    def room(self, replica: Replica) -> int:
        """Return the bytes that are left; negative if the quota is exceeded."""
        used = replica.backend.size().in_use + replica.backend.pending_bytes()
        if self._by_space:
            used -= replica.store.index.tombstones.exempt
        return self.bytes - used

    def _changed(self) -> None:
        log.info("quota changed", extra={"quota": self.bytes})
