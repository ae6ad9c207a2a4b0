"""A program's connection to the supervisor of its directory, and the thread that reads it.

If there is no supervisor, or it is killed, that thread starts one.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from weakref import WeakSet

from esker.node.runtime import interpreter
from esker.node.runtime.logs import LEVELS
from esker.process import launcher, supervisor
from esker.process.control import Launch, State, known_fields, line_of, make_folder
from esker.protocol import secret
from esker.protocol.unix_sockets import CONTROL, SERVE_FOLDER, short_path

log = logging.getLogger("esker.serve")

POLL_SECONDS = 0.02
IDLE_POLL_SECONDS = 0.25

_RELEASE = sys.prefix, os.path.realpath(__file__), os.stat(__file__).st_mtime_ns
"""Changes with the environment, also behind a link such as `current`, and with an upgrade."""

_sockets: WeakSet[socket.socket] = WeakSet()
"""The connections to supervisors. A forked child closes them, or it would keep the member alive."""
_handed_over: ContextVar[socket.socket | None] = ContextVar("esker.handed_over", default=None)
"""The one that a new supervisor inherits. gevent's `subprocess` runs the hooks of a fork."""


def _close_sockets() -> None:
    for each in list(_sockets):
        if each is not _handed_over.get():
            each.close()


os.register_at_fork(after_in_child=_close_sockets)


class Attachment:
    """Keeps this process connected to the directory's supervisor until `leave`."""

    def __init__(self, data_dir: Path, flags: dict[str, str], secrets: Sequence[str]) -> None:
        identity = hashlib.sha256(line_of([_RELEASE, sorted(flags.items()), secrets])).hexdigest()
        environment, cwd = launcher.child_environment(), "/"
        if secrets:
            environment[secret.VARIABLE] = "\n".join(secrets)
        with suppress(FileNotFoundError):  # The program's release may have been pruned.
            cwd = os.getcwd()
        self._launch = Launch(time.monotonic(), identity, flags, launcher.COMMAND, environment, cwd)
        self._data_dir = data_dir
        self._state = State()
        self._owner = os.getpid()
        self._asked_at = 0.0
        self._socket: socket.socket | None = None
        self._leaving = threading.Event()
        self.thread = threading.Thread(target=self._run, name="esker.serve", daemon=True)
        self.thread.start()

    @property
    def is_owned(self) -> bool:
        """False in a forked child, which has neither the socket nor the thread."""
        return self._owner == os.getpid()

    def state(self) -> State:
        if not self.is_owned and time.monotonic() > self._asked_at + IDLE_POLL_SECONDS:
            self._asked_at, self._state = time.monotonic(), self._state.down()
            with suppress(OSError, ValueError), self._dial() as connection:
                connection.settimeout(IDLE_POLL_SECONDS)
                connection.sendall(line_of(None))
                with connection.makefile("rb") as lines:
                    self._state = State(
                        **known_fields(State, json.loads(lines.readline())["state"])
                    )
        return self._state

    def leave(self) -> None:
        self._leaving.set()
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)

    def _run(self) -> None:
        while not self._leaving.is_set():
            try:
                with self._attach() as self._socket:
                    if self._leaving.is_set():
                        self.leave()
                    self._follow(self._socket)
            except OSError as error:
                if self._state.error != str(error):
                    log.error("cannot serve %s: %s", self._data_dir, error)
                self._state = State(error=str(error))
            self._state = self._state.down()
            self._leaving.wait(1.0 if self._state.error else POLL_SECONDS)

    def _dial(self) -> socket.socket:
        _sockets.add(connection := socket.socket(socket.AF_UNIX))
        try:
            with short_path(self._data_dir / SERVE_FOLDER / CONTROL) as path:
                connection.connect(path)
        except OSError:
            connection.close()
            raise
        return connection

    def _attach(self) -> socket.socket:
        """Connect to the supervisor, or start one. That one exits if another is faster."""
        make_folder(self._data_dir)
        with suppress(FileNotFoundError, ConnectionRefusedError):
            return self._dial()
        ours, theirs = socket.socketpair()
        _sockets.update((ours, theirs))
        _handed_over.set(theirs)
        command = interpreter.command(supervisor.__name__)
        with theirs, ExitStack() as on_error:
            on_error.callback(ours.close)
            status = subprocess.call(
                [*command, str(self._data_dir)],
                env=launcher.child_environment(),
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=theirs.fileno(),
                start_new_session=True,
            )
            if status:
                theirs.close()
                output = ours.recv(launcher.READ_BYTES).decode(errors="replace")
                raise ChildProcessError(f"{command[0]} exited with {status}: {output}")
            on_error.pop_all()
        return ours

    def _follow(self, connection: socket.socket) -> None:
        """Handle the supervisor's messages until it closes the connection."""
        connection.settimeout(None)  # The program may have set a default.
        lines = launcher.Lines()
        with suppress(ConnectionError):
            connection.sendall(line_of(self._launch._asdict()))
            while data := connection.recv(launcher.READ_BYTES):
                for line in lines.feed(data):
                    self._handle(line)
                if self._state.is_refused:
                    self.leave()

    def _handle(self, line: str) -> None:
        message: Any = json.loads(line) if line.startswith('{"') else {"log": ("error", line)}
        if "log" in message:
            level, text = message["log"]
            log.log(LEVELS.get(level, logging.ERROR), "%s", text)
        elif "state" in message:
            self._state = State(**known_fields(State, message["state"]))
