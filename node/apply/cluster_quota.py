"""ClusterQuota: the quota that an operator has set for all members while they run.

The quota limits how many bytes of data each member may have. It is set by an entry of the log, and
is stored in one row. While this row exists, the members ignore their flag `--quota-backend-bytes`.

The apply module does not check the quota. The member that receives a request does so before it
proposes the request (`node/replication/admission.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from esker.mvcc.backend import Backend
from esker.node.api.messages import QuotaAction, QuotaRequest
from esker.node.apply.schema import CLUSTER, QUOTA


class ClusterQuota:
    """The quota of all members. `bytes` is 0 if no quota is set. Then each member uses its flag.

    `observers` are functions that are called after each change.
    """

    def __init__(self, backend: Backend, hit: Callable[[str], None]) -> None:
        self._backend = backend
        self._hit = hit
        self.bytes = 0
        self.observers: list[Callable[[], None]] = []

    def restore(self) -> None:
        self.bytes = int(self._backend.get(CLUSTER, QUOTA) or 0)

    def apply(self, request: QuotaRequest) -> None:
        """Change the quota. The action GET changes nothing."""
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
