"""Free loopback ports, which stay free while a member is stopped."""

from __future__ import annotations

import atexit
import itertools
import os
import random
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import cache

HOST = "127.0.0.1"
PORTS = range(22_400, 32_000)
"""Below the ephemeral range, so that no outgoing connection takes the port of a stopped member, and
between the fixed ports of a local cluster's second and third members (22379 and 32379).
"""
RESERVED_MAX = 64
"""How many ports a process keeps reserved. Each takes a file descriptor."""

_reservations: deque[socket.socket] = deque()


def free_port() -> int:
    """Return an unused loopback port. A port is reused only after all others have been.

    Other processes that call this function skip the last RESERVED_MAX ports that it has returned.
    """
    for port in itertools.islice(_candidate_ports(), len(PORTS)):
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, port))
            _reserve(port)
            return port
    raise OSError("no free port on the loopback interface")


def _reserve(port: int) -> None:
    """Hold the UDP port of the same number as a lock, or raise OSError if another process does.

    Otherwise a second test run could take the port of a member that is stopped or still starting.
    """
    _release_ports(keep=RESERVED_MAX - 1)
    with ExitStack() as stack:
        lock = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        lock.bind((HOST, port))
        stack.pop_all()
    _reservations.append(lock)


@atexit.register
def _release_ports(keep: int = 0) -> None:
    while len(_reservations) > keep:
        _reservations.popleft().close()


@cache
def _candidate_ports() -> Iterator[int]:
    """Cycle through this process's share of PORTS. Workers of pytest-xdist get disjoint shares."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    share = PORTS[worker % workers :: workers]
    return itertools.cycle(random.SystemRandom().sample(share, len(share)))
