"""Quota: the number of bytes that the data of this member may take.

An operator can set it for all members while they run, with `eskerctl quota`. Otherwise it is the
member's flag `--quota-backend-bytes`. The flag has no effect while the cluster has a quota.
"""

from __future__ import annotations

import logging

from esker.node.apply.cluster_quota import ClusterQuota

log = logging.getLogger("esker.quota")


class Quota:
    """
    - `replicated`: whether the quota was set for all members.
    - `bytes`: the quota that counts now.
    - `observers`: functions that are called when the quota of all members was changed.
    """

    def __init__(self, flag_bytes: int, cluster: ClusterQuota) -> None:
        self._flag_bytes = flag_bytes
        self._cluster = cluster
        self.observers = cluster.observers
        self.observers.append(self._changed)
        if self.replicated and self.bytes != flag_bytes:
            log.info(
                "the quota of the cluster counts, and --quota-backend-bytes has no effect",
                extra={"quota": self.bytes, "flag": flag_bytes},
            )

    @property
    def replicated(self) -> bool:
        return self._cluster.bytes > 0

    @property
    def bytes(self) -> int:
        return self._cluster.bytes or self._flag_bytes

    def _changed(self) -> None:
        log.info("the quota was changed", extra={"quota": self.bytes})
