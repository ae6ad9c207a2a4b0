"""ClusterQuota: the cluster-wide storage quota that an operator can set at runtime.

It is set through the log and stored in one row. While that row exists, it overrides each member's
`--quota-backend-bytes`. The quota is enforced before a request is proposed
(`node/replication/admission.py`), not during apply.
"""

from __future__ import annotations

from collections.abc import Callable

from esker.mvcc.backend import Backend
from esker.node.apply.schema import CLUSTER, QUOTA
from esker.protocol.messages import QuotaAction, QuotaRequest


class ClusterQuota:
    """`bytes` is 0 if no cluster-wide quota is set. `observers` are called after each change."""

    def __init__(self, backend: Backend, hit: Callable[[str], None]) -> None:
        self._backend = backend
        self._hit = hit
        self.bytes = 0
        self.observers: list[Callable[[], None]] = []

    def restore(self) -> None:
        self.bytes = int(self._backend.get(CLUSTER, QUOTA) or 0)

    def apply(self, request: QuotaRequest) -> None:
        """Set or reset the quota. GET is a no-op."""
        if request.action == QuotaAction.GET:
            return
        self._hit("quota.before_change")
        if request.action == QuotaAction.SET:
            self.bytes = request.quota
            self._backend.put(CLUSTER, QUOTA, b"%d" % request.quota)
        else:
            self.bytes = 0
            self._backend.delete(CLUSTER, QUOTA)
        self._hit("quota.after_change")
        for changed in self.observers:
            changed()
