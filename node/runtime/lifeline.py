"""The socket between a member and the program that has launched it (`esker.process.launcher`).

The member exits when the other end closes, even if that program was killed. It sends a `Progress`,
as a line of JSON, whenever that changes.
"""

from __future__ import annotations

import json
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

VARIABLE = "ESKER_LIFELINE_FD"


class Progress(NamedTuple):
    """How far a member has come.

    - `is_listening`: it has opened its files and ports, but may still wait for its cluster.
    - `is_serving`: it accepts clients. This is when it tells systemd that it is ready.
    - `is_ready`: it is also a voter, with a leader.
    - `others`: the client URLs of the other members.
    - `problem`: why it will not serve without an operator, and what to do.

    The parent may be of an earlier release, so add fields only at the end.
    """

    is_listening: bool = False
    is_serving: bool = False
    is_ready: bool = False
    others: Sequence[str] = ()
    problem: str = ""


class Lifeline:
    """The member's end. It stays open across the `exec` with which a member restarts itself."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        threading.Thread(target=self._exit_with_parent, daemon=True).start()

    def send(self, progress: Progress) -> None:
        with suppress(OSError):  # The parent is gone, or does not read.
            self._socket.send(f"{json.dumps(progress)}\n".encode(), socket.MSG_DONTWAIT)

    def _exit_with_parent(self) -> None:
        with suppress(ConnectionResetError):
            self._socket.recv(1)  # The parent never writes, so this returns only at the end.
        os._exit(1)
