"""Settings of the Python interpreter that keep its pauses short, and the environment of other
interpreters that this one starts. During a pause the member answers no client, and sends no
heartbeats.
"""

from __future__ import annotations

import gc
import os
import sys
from pathlib import Path

import esker

GC_THRESHOLDS = (10_000, 500, 100)
"""The thresholds of the garbage collector.

The collector stops all threads while it looks at container objects. The first number limits the
usual pause: it takes 1 to 3 ms to look at 10,000 new containers, and 30 ms for 100,000. The
collector does not track the entries of the log, the entries of the index, and the key-value pairs
of an answer. Long-lived objects do not refer to each other in cycles, so the collector rarely needs
to look at old objects. The other two numbers ensure that.
"""
SWITCH_SECONDS = 0.001
"""How long another thread may keep the interpreter's lock while the event loop waits for it. The
loop releases the lock whenever it waits for sockets. With the default of 5 ms the loop would run
only 200 times a second while a thread computes a hash.
"""


def settle() -> None:
    """Change the settings. Call this once, when the parts of the member exist.

    The garbage collector never looks at the present objects again. A few of them are unused and
    stay in memory. To collect them first would delay the first answer by 5%.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    sys.setswitchinterval(SWITCH_SECONDS)


def environment() -> dict[str, str]:
    """Return the environment for another process that runs this same esker, also if it is not
    installed.
    """
    paths = [str(Path(esker.__file__).resolve().parents[1]), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
