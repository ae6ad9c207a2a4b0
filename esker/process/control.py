"""What programs and their supervisor say on the control socket, in lines of JSON.

    program                          supervisor
    null                       ──►
                               ◄──   {"state": State, "launch": Launch}
    Launch                     ──►
                               ◄──   {"state": State}, at once and after every change
                               ◄──   {"log": [level, text]}, to the oldest connection
                               ◄──   {"check": [port, ...]}, to a newer program with other settings
    {"checked": error or ""}   ──►   refuses it, or leaves the directory to it

A forked child and `esker recover` only ask, with `null`. The program that has started the
supervisor begins with its `Launch`. All others send only its `summary`.

The two sides may be of different releases, so both ignore the fields that they do not know.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from esker.protocol.unix_sockets import SERVE_FOLDER


class Launch(NamedTuple):
    """How a program would run the member.

    - `since`: when the program started, on the monotonic clock, which containers share.
    - `identity`: equal for two launches if a member need not restart to change between them.
    - `environment`: all its variables, including any secret.
    - `called_at`: when it called `serve`, or 0 if it does not replace a running member.
    """

    since: float
    identity: str
    flags: dict[str, str]
    command: Sequence[str] = ()
    environment: Mapping[str, str] = {}
    cwd: str = "/"
    called_at: float = 0.0

    @property
    def rank(self) -> tuple[float, float]:
        """The newest program has the highest."""
        return self.since if self.called_at else 0.0, self.called_at

    @property
    def ports(self) -> list[str]:
        urls = (text for name, text in self.flags.items() if name.startswith("listen-"))
        return re.findall(r":(\d+)", ",".join(urls))

    @property
    def directory(self) -> str:
        """The release in `cwd` may have been pruned, or be closed to the member's user."""
        return self.cwd if os.access(self.cwd, os.X_OK) else "/"

    def summary(self) -> Launch:
        """Leave out all paths and variables, which mean nothing in another container."""
        name = {"name": self.flags["name"]}
        return Launch(self.since, self.identity, name, called_at=self.called_at)


class State(NamedTuple):
    """What programs know about their member.

    - `pid`: that of the member, or 0 while it is down.
    - `is_listening`, `is_ready`, `others`, `problem`: see `node.runtime.lifeline.Progress`.
    - `error`: why its last start failed, until one succeeds.
    - `is_refused`: the error is this program's, which has to leave.
    """

    pid: int = 0
    is_listening: bool = False
    is_ready: bool = False
    others: Sequence[str] = ()
    problem: str = ""
    error: str = ""
    is_refused: bool = False

    def down(self) -> State:
        return self._replace(pid=0, is_listening=False, is_ready=False, problem="")


def line_of(message: object) -> bytes:
    return f"{json.dumps(message)}\n".encode()


def known_fields(kind: type[Launch | State], message: Mapping[str, Any]) -> dict[str, Any]:
    return {name: message[name] for name in kind._fields if name in message}


def make_folder(data_dir: Path) -> Path:
    """Create and return the `serve` folder, which only its owner may enter. Raises OSError."""
    for directory in reversed((data_dir, *data_dir.parents)):
        if not directory.exists():
            directory.mkdir(0o700, exist_ok=True)
            # Otherwise a power failure could lose the directory, and a synced WAL with it.
            parent = os.open(directory.parent, os.O_RDONLY)
            try:
                os.fsync(parent)
            finally:
                os.close(parent)
    folder = data_dir / SERVE_FOLDER
    folder.mkdir(0o700, exist_ok=True)
    if folder.stat().st_uid != os.geteuid():
        raise PermissionError(f"{folder} belongs to user {folder.stat().st_uid}")
    folder.chmod(0o700)
    return folder
