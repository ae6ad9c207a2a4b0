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

    def apply(self, request: DowngradeRequest) -> None:
        """Enable, cancel or only validate a downgrade.

        Raises DowngradeInProgress if one is already enabled, or NoDowngrade if none to cancel.
        """
        if request.action == DowngradeAction.CANCEL:
            if not self.target:
                raise NoDowngrade
            self.target = ""
            self._backend.delete(CLUSTER, DOWNGRADE)
        elif self.target:
            raise DowngradeInProgress
        elif request.action == DowngradeAction.ENABLE:
            self.target = request.version
            self._backend.put(CLUSTER, DOWNGRADE, request.version.encode())
