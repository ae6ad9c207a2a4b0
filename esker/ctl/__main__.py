"""eskerctl's entry point."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
from collections.abc import Sequence

_REPEAT_SECONDS = 0.05


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with the code that etcdctl would use."""
    # Searching the modules for garbage, as they load and at exit, would take a seventh of a `get`.
    gc.disable()
    from esker.ctl.cli import run

    gc.freeze()
    gc.enable()
    sys.unraisablehook = _repeat_lost_interrupt
    sys.exit(run(arguments))


def _repeat_lost_interrupt(lost: sys.UnraisableHookArgs) -> None:
    """Python drops a Ctrl-C that arrives during a finalizer, such as that of a child process which
    has just exited. Send it again, once the finalizer and this hook have returned.
    """
    if lost.exc_type is KeyboardInterrupt:
        threading.Timer(_REPEAT_SECONDS, os.kill, (os.getpid(), signal.SIGINT)).start()
    else:
        sys.__unraisablehook__(lost)


if __name__ == "__main__":
    main()
