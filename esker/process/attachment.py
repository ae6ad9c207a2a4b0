"""A program's connection to the supervisor of its directory, and the thread that reads it.

If there is no supervisor, or it leaves or is killed, that thread starts one.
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
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from weakref import WeakSet

from esker import started
from esker.node.runtime import interpreter
from esker.node.runtime.logs import LEVELS
from esker.process import launcher, supervisor
from esker.process.control import Launch, State, known_fields, line_of
from esker.process.owner import as_owner
from esker.process.restarts import describe_end
from esker.protocol import secret
from esker.protocol.unix_sockets import CONTROL, SERVE_FOLDER, short_path

log = logging.getLogger("esker.serve")

POLL_SECONDS = 0.02
IDLE_POLL_SECONDS = 0.25
CHECK_SECONDS = 60.0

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
        self._spawning = as_owner(data_dir, environment)
        with suppress(FileNotFoundError):  # The program's release may have been pruned.
            cwd = os.getcwd()
        self._launch = Launch(
            since=started.AT,
            identity=identity,
            flags=flags,
            command=launcher.COMMAND,
            environment=self._spawning["env"],
            cwd=cwd,
            called_at=time.monotonic(),
        )
        self._was_served = False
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
                self._attach()
            except OSError as error:
                if self._state.error != str(error):
                    log.error("cannot serve %s: %s", self._data_dir, error)
                self._state = State(error=str(error))
            self._state = self._state.down()
            self._leaving.wait(1.0 if self._state.error else POLL_SECONDS)

    def _attach(self) -> None:
        """Follow one supervisor until it closes the connection."""
        try:
            connection, is_own = self._dial(), False
        except (FileNotFoundError, ConnectionRefusedError):
            connection, is_own = self._start_supervisor(), True
        with connection as self._socket, suppress(ConnectionError):
            connection.settimeout(None)  # The program may have set a default.
            if self._leaving.is_set():
                return
            messages = _messages(connection)
            if is_own:
                self._send(self._launch._asdict())
            else:
                self._join(messages)
            for message in messages:
                self._handle(message)

    def _dial(self) -> socket.socket:
        _sockets.add(connection := socket.socket(socket.AF_UNIX))
        try:
            with short_path(self._data_dir / SERVE_FOLDER / CONTROL) as path:
                connection.connect(path)
        except OSError:
            connection.close()
            raise
        return connection

    def _start_supervisor(self) -> socket.socket:
        """Return the connection to it. It exits if another is faster."""
        ours, theirs = socket.socketpair()
        _sockets.update((ours, theirs))
        _handed_over.set(theirs)
        with theirs, ExitStack() as on_error:
            on_error.callback(ours.close)
            arguments = supervisor.__name__, str(self._data_dir)
            if status := self._call(*arguments, stdin=theirs, stderr=theirs).returncode:
                theirs.close()
                output = ours.recv(launcher.READ_BYTES).decode(errors="replace").strip()
                raise ChildProcessError(output or f"{launcher.COMMAND[0]} exited with {status}")
            on_error.pop_all()
        return ours

    def _call(
        self, module: str, *arguments: str, **options: Any
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a module with the member's Python, variables and user. Raises OSError."""
        try:
            return subprocess.run(
                [*interpreter.command(module), *arguments],
                stdout=subprocess.DEVNULL,
                start_new_session=True,
                check=False,
                **self._spawning,
                **options,
            )
        except PermissionError as error:
            if (user := self._spawning.get("user")) is None:
                raise
            raise PermissionError(f"its owner, user {user}, cannot run a member: {error}") from None

    def _send(self, message: object) -> None:
        assert self._socket is not None
        self._socket.sendall(line_of(message))

    def _join(self, messages: Iterator[dict[str, Any]]) -> None:
        """Introduce this program to another one's supervisor."""
        self._send(None)
        if (reply := next(messages, None)) is None:
            return
        if "launch" in reply:
            self._send(self._launch.summary()._asdict())
        # The supervisor of 0.4.0 never leaves, and runs the newest launch itself, unchecked.
        elif error := self._check(self._launch.ports):
            self._enter(State(error=error, is_refused=True))
        else:
            self._send(self._launch._asdict())

    def _check(self, held_ports: Sequence[str]) -> str:
        """Return why this program's member would not start, or an empty string."""
        flags = {"data-dir": str(self._data_dir), **self._launch.flags}
        try:
            done = self._call(
                "esker.process.preflight",
                ",".join(held_ports),
                *(f"--{name}={value}" for name, value in flags.items()),
                cwd=self._launch.directory,
                stdin=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=CHECK_SECONDS,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        if done.returncode == 0:
            return ""
        return done.stderr.decode(errors="replace").strip() or describe_end(done.returncode)

    def _handle(self, message: dict[str, Any]) -> None:
        if "log" in message:
            level, text = message["log"]
            log.log(LEVELS.get(level, logging.ERROR), "%s", text)
        elif "check" in message:
            self._send({"checked": self._check(message["check"])})
        elif "state" in message:
            self._enter(State(**known_fields(State, message["state"])))

    def _enter(self, state: State) -> None:
        if state.is_refused and self._was_served:
            # The program is inside its block, where another one's member is better than none.
            self._launch = self._launch._replace(called_at=0.0)
            raise ChildProcessError(state.error)
        self._state = state
        self._was_served |= state.is_listening
        if state.is_refused:
            self.leave()


def _messages(connection: socket.socket) -> Iterator[dict[str, Any]]:
    """A line that is not JSON is from a supervisor's traceback."""
    lines = launcher.Lines()
    while data := connection.recv(launcher.READ_BYTES):
        for line in lines.feed(data):
            yield json.loads(line) if line.startswith('{"') else {"log": ("error", line)}
