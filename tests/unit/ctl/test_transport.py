"""Waiting for messages in the calling thread."""

from __future__ import annotations

import subprocess
import sys

# `interrupt_main` marks a signal as pending and wakes nobody, as a signal does that arrives just
# before the wait.
INTERRUPTED = """
import _thread, queue, threading
from esker.ctl.transport import take
try:
    threading.Timer(0.2, _thread.interrupt_main).start()
    take(queue.SimpleQueue(), None)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_a_signal_that_wakes_nobody_ends_an_endless_wait() -> None:
    output = subprocess.check_output([sys.executable, "-c", INTERRUPTED], text=True, timeout=30)
    assert output == "interrupted\n"
