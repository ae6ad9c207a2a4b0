"""Tunes CPython for short pauses, since a pause delays both clients and heartbeats. Also builds the
command and the environment for child interpreters.
"""

from __future__ import annotations

import ctypes
import gc
import os
import sys
import sysconfig
from contextlib import suppress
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
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def tune_heap() -> None:
    """Call this before any thread starts.

    glibc gives threads heaps of their own, and each keeps what a snapshot once needed there, which
    can double the memory of a process. It also returns large buffers to the kernel at once, and
    faulting them in again takes a quarter of the time of a large put.
    """
    with suppress(AttributeError):  # Only glibc has this.
        set_option = ctypes.CDLL(None).mallopt
        set_option(_M_ARENA_MAX, 1)
        set_option(_M_MMAP_THRESHOLD, 4 << 20)
        set_option(_M_TRIM_THRESHOLD, 24 << 20)


def tune() -> None:
    """Call this first in a member: frequent collections would slow down its start too."""
    tune_heap()
    gc.set_threshold(*GC_THRESHOLDS)
    sys.setswitchinterval(SWITCH_SECONDS)


def settle() -> None:
    """Call this once the member is built, so that its objects are never scanned again.

    A little garbage is frozen with them; collecting it first would add 5% to the startup time.
    """
    gc.freeze()


def command(module: str) -> tuple[str, ...]:
    """Return the command that runs a module in this environment. Use it with `environment`.

    -P keeps the working directory off sys.path, where it could shadow our imports.
    """
    python = sys.executable or ""
    if not os.path.basename(python).lower().startswith(("python", "pypy")):
        # A server such as uWSGI has embedded Python, and named itself.
        python = os.path.join(sys.exec_prefix, "bin", f"python{sysconfig.get_python_version()}")
    return python, "-P", "-m", module


def environment() -> dict[str, str]:
    """Return the environment for a child process that runs this copy of esker, installed or not.

    The standard library stays first, or an old backport beside esker would replace a module of it.
    """
    own = str(Path(str(files("esker"))).resolve().parent)
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    paths = dict.fromkeys([sysconfig.get_path("stdlib"), own, *given])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
