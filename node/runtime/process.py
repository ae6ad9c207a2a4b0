"""Adapts the process to the resource limits and standard streams that it has inherited.

The Go runtime does most of this for etcd, so unit files and containers written for etcd rely on it.
"""

from __future__ import annotations

import faulthandler
import os
import resource
import signal
import sys

OPEN_FILES_FALLBACK = 10_240
"""macOS reports an unlimited hard limit, but may reject a soft limit above OPEN_MAX."""
OPEN_FILES_MIN = 256
"""The member reserves 150 for itself, so a much lower limit would leave none for clients."""
STACK_BYTES, STACK_BYTES_MIN = 8 << 20, 1 << 20
"""Decoding a deeply nested request recurses in C, where a stack overflow is a segfault."""


class LimitTooLow(Exception):
    """A hard resource limit is too low to run a member. The message says how to raise it."""


def prepare_process() -> None:
    """Call once, before opening any file. Raises LimitTooLow."""
    _open_standard_streams()
    try:
        _raise_soft_limit(resource.RLIMIT_NOFILE, sys.maxsize)
    except (ValueError, OSError):
        _raise_soft_limit(resource.RLIMIT_NOFILE, OPEN_FILES_FALLBACK)
    if soft_limit(resource.RLIMIT_NOFILE) < OPEN_FILES_MIN:
        raise LimitTooLow(
            "the limit on open files is below 256; raise `ulimit -Hn` or LimitNOFILE="
        )
    if soft_limit(resource.RLIMIT_STACK) < STACK_BYTES_MIN:
        _raise_soft_limit(resource.RLIMIT_STACK, STACK_BYTES)
    if soft_limit(resource.RLIMIT_STACK) < STACK_BYTES_MIN:
        raise LimitTooLow("the stack limit is below 1 MiB; raise `ulimit -s` or LimitSTACK=")
    # Like a Go program, print the stacks of all threads on a crash and on SIGQUIT.
    faulthandler.enable(file=2)
    faulthandler.register(signal.SIGQUIT, file=2, chain=True)


def soft_limit(kind: int) -> int:
    """Return the current limit of a `resource.RLIMIT_*`, or sys.maxsize if there is none."""
    return _finite(resource.getrlimit(kind)[0])


def _raise_soft_limit(kind: int, wanted: int) -> None:
    hard = resource.getrlimit(kind)[1]
    wanted = min(wanted, _finite(hard))
    if soft_limit(kind) < wanted:
        resource.setrlimit(kind, (wanted, hard))


def _finite(limit: int) -> int:
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def _open_standard_streams() -> None:
    """Point closed standard streams at /dev/null. Otherwise a data file could get descriptor 2, and
    an error message from a C library would be written into it.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
