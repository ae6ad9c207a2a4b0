"""Downgrade: the release that an operator intends to downgrade the cluster to, stored in one row.

It has no effect on behavior, because all releases of this major version read the same data. Members
just report it in their status until it is canceled, while the operator replaces them one by one.
"""

from __future__ import annotations

from esker.mvcc.backend import Backend
from esker.node.apply.schema import CLUSTER, DOWNGRADE
from esker.protocol.errors import DowngradeInProgress, NoDowngrade
from esker.protocol.messages import DowngradeAction, DowngradeRequest


class Downgrade:
    """`target` is a release such as 3.5.0, or empty if no downgrade is in progress."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.target = ""

    def restore(self) -> None:
        self.target = (self._backend.get(CLUSTER, DOWNGRADE) or b"").decode()

    def check(self, action: int) -> None:
        """Raise DowngradeInProgress if one is already enabled, or NoDowngrade if none to cancel."""
        if action == DowngradeAction.CANCEL and not self.target:
            raise NoDowngrade
        if action != DowngradeAction.CANCEL and self.target:
            raise DowngradeInProgress

    def apply(self, request: DowngradeRequest) -> None:
        """Enable or cancel a downgrade if `check` allows it. VALIDATE only runs the check."""
        self.check(request.action)
        if request.action == DowngradeAction.ENABLE:
            self.target = request.version
            self._backend.put(CLUSTER, DOWNGRADE, request.version.encode())
        elif request.action == DowngradeAction.CANCEL:
            self.target = ""
            self._backend.delete(CLUSTER, DOWNGRADE)
