"""Tunes CPython for short pauses, since a pause delays both clients and heartbeats. Also builds the
environment for child interpreters.
"""

from __future__ import annotations

import gc
import os
import sys
from importlib.resources import files
from pathlib import Path

GC_THRESHOLDS = (10_000, 500, 100)
"""Garbage collector thresholds.

A collection stops all threads. The first number bounds the typical pause: scanning 10,000 new
containers takes 1 to 3 ms, and 100,000 take 30 ms. Log entries, index entries and the key-value
pairs in responses are not tracked. Long-lived objects form no cycles, so the other two numbers make
collections of the older generations rare.
"""
SWITCH_SECONDS = 0.001
"""How long another thread may hold the GIL while the event loop waits for it. The loop releases the
GIL at every poll, so with the default of 5 ms it would run only 200 times a second while a thread
computes a hash.
"""


def settle() -> None:
    """Apply the tuning. Call once, after the member is built.

    Existing objects are frozen and never scanned again. A little garbage is frozen with them;
    collecting it first would add 5% to the startup time.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    sys.setswitchinterval(SWITCH_SECONDS)


def environment() -> dict[str, str]:
    """Return the environment for a child process that runs this copy of esker, installed or not."""
    paths = [str(Path(str(files("esker"))).resolve().parent), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
