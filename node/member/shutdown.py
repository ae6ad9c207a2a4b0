"""Shutdown: tells the parts of a member that the member has to stop, and keeps the error that is
the reason.

Any part can report an error that the member cannot survive. The member waits for this report or for
a signal, and then stops in a fixed order.
"""

from __future__ import annotations

import asyncio
import logging

from esker.mvcc.errors import BackendFailed
from esker.node.maintenance.corruption_check import CorruptMember
from esker.node.runtime import logs
from esker.raft.wal.replay import WalError

log = logging.getLogger("esker.member")

_OUTSIDE = (OSError, WalError, BackendFailed, CorruptMember)
"""Errors of the disk, the network or the data. They are logged without their stack trace, which
would not help the operator.
"""


class Shutdown:
    """Whether the member has to stop, and why.

    `begun` is set when the member has to stop. `error` is the first reported error. It is None
    while the member runs, and after a signal.
    """

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self.begun = asyncio.Event()

    def stop(self) -> None:
        """Ask the member to stop in order, without an error."""
        self.begun.set()

    def fail(self, error: BaseException) -> None:
        """Stop the member because of an error that it cannot survive."""
        if self.error is None:
            self.error = error
            trace = None if isinstance(error, _OUTSIDE) else error
            log.critical("the member stops", exc_info=trace, extra={"error": logs.reason(error)})
        self.begun.set()
