"""What programs and their supervisor say on the control socket, in lines of JSON.

A program sends one `Launch`, or `null` if it only asks. It then receives `{"state": State}`, at
once and after every change. The oldest program also gets `{"log": [level, text]}`. The reply to
`null` also has the member's `"launch"`, from which `esker recover` takes its settings.

The two sides may be of different releases, so both ignore the fields that they do not know.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from esker.protocol.unix_sockets import SERVE_FOLDER


class Launch(NamedTuple):
    """How a program would run the member.

    - `since`: when it began to serve, on the monotonic clock.
    - `identity`: equal for two launches if a member need not restart to change between them.
    - `environment`: all its variables, including any secret.
    """

    since: float
    identity: str
    flags: dict[str, str]
    command: Sequence[str]
    environment: dict[str, str]
    cwd: str


class State(NamedTuple):
    """What programs know about their member.

    - `pid`: that of the member, or 0 while it is down.
    - `is_listening`, `is_ready`, `others`, `problem`: see `node.runtime.lifeline.Progress`.
    - `error`: why its last start failed, until one succeeds.
    - `is_refused`: the error is this program's, and final.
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
