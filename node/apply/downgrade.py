"""Downgrade: the release to which an operator wants to downgrade the cluster. It is stored in one
row.

An announced downgrade does not change how the members work, because all releases of this major
version read the same data. The members only show it in their status until it is cancelled. This
helps the operator, who replaces the members one by one.
"""

from __future__ import annotations

from esker.mvcc.backend import Backend
from esker.node.api.errors import DowngradeInProgress, NoDowngrade
from esker.node.api.messages import DowngradeAction, DowngradeRequest
from esker.node.apply.schema import CLUSTER, DOWNGRADE


class Downgrade:
    """The announced downgrade. `target` is a release such as 3.5.0, or empty if no downgrade is
    announced.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.target = ""

    def restore(self) -> None:
        self.target = (self._backend.get(CLUSTER, DOWNGRADE) or b"").decode()

    def check(self, action: int) -> None:
        """Raise DowngradeInProgress if a downgrade is announced already, or NoDowngrade if there
        is none to cancel.
        """
        if action == DowngradeAction.CANCEL and not self.target:
            raise NoDowngrade
        if action != DowngradeAction.CANCEL and self.target:
            raise DowngradeInProgress

    def apply(self, request: DowngradeRequest) -> None:
        """Announce or cancel a downgrade, if `check` allows it. The action VALIDATE only makes
        the check.
        """
        self.check(request.action)
        if request.action == DowngradeAction.ENABLE:
            self.target = request.version
            self._backend.put(CLUSTER, DOWNGRADE, request.version.encode())
        elif request.action == DowngradeAction.CANCEL:
            self.target = ""
            self._backend.delete(CLUSTER, DOWNGRADE)
