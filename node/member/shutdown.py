"""The member's shutdown signal, and the error that triggered it, if any.

Any part can report a fatal error. The member waits for that or for a signal, and then stops in a
fixed order.
"""

from __future__ import annotations

import asyncio
import logging

from esker.mvcc.errors import BackendFailed
from esker.node.files.bootstrap import BootstrapError
from esker.node.identity.start import Restart
from esker.node.maintenance.corruption_check import CorruptMember
from esker.node.runtime import logs
from esker.node.storage.damage import damage_in
from esker.raft.core.errors import Diverged
from esker.raft.wal.replay import WalError

log = logging.getLogger("esker.member")

_EXTERNAL_ERRORS = (OSError, WalError, BackendFailed, BootstrapError, CorruptMember, Diverged)
"""Disk, network and data errors. They are logged without a traceback, which would not help."""


class Shutdown:
    """Whether the member must stop, and why.

    `begun` is set when shutdown starts. `error` is the first fatal error, or None if there is none.
    `is_requested` says that `stop` was called, before or after that error.
    """

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self.begun = asyncio.Event()
        self.is_requested = False

    def stop(self) -> None:
        self.is_requested = True
        self.begun.set()

    def fail(self, error: BaseException) -> None:
        if self.error is None:
            self.error = error
            fields = {"error": logs.reason(error)}
            if isinstance(error, Restart):
                log.warning("stopping in order to restart", extra={"reason": str(error)})
            elif damage_in(error):
                # Usually a repair follows. If not, the exit is logged as fatal.
                log.warning("stopping, because the data cannot be used", extra=fields)
            else:
                trace = None if isinstance(error, _EXTERNAL_ERRORS) else error
                log.critical("stopping on error", exc_info=trace, extra=fields)
        self.begun.set()
