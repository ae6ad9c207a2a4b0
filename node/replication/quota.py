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
    """

    def __init__(self, flag_bytes: int, cluster: ClusterQuota) -> None:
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
        """Return the bytes that are left; negative if the quota is exceeded.

        A delete takes no room: its tombstones count only once new keys have replaced the deleted
        ones (`mvcc/tombstones.py`).
        """
        used = replica.backend.size().in_use + replica.backend.pending_bytes()
        return self.bytes - used + replica.store.index.tombstones.net

    def _changed(self) -> None:
        log.info("quota changed", extra={"quota": self.bytes})
