"""The client's clock, randomness and name. Its sockets and timers come from the running loop.

The simulation replaces these attributes, so use them as `seams.clock`, and do not import them.
"""

from __future__ import annotations

import os
import socket
import time
from random import Random, SystemRandom
from typing import Protocol


class Clock(Protocol):
    def monotonic(self) -> float: ...

    def time(self) -> float: ...

    def time_ns(self) -> int: ...


clock: Clock = time
"""Deadlines do not use the loop's time, because uvloop's stands still during synchronous work."""

random: Random = SystemRandom()
"""It has no state, so forked workers never draw the same numbers."""


def process_name() -> str:
    """Return how this process appears to an operator, as a worker or as a lock's holder."""
    return f"{socket.gethostname()}:{os.getpid()}"
