"""The process between the programs that call `esker.serve` on a directory, and their member.

    program ─┐
    program ─┼── <data-dir>/serve/control ── supervisor ── lifeline, stderr ── member
    program ─┘

One rule: the member runs for as long as any program is connected, and as the newest one would run
it. The supervisor restarts it whenever it exits or that changes, and stops it when the last program
has left its block or was killed. A newer program whose member does not start is refused. A lock on
the `serve` folder makes the supervisor unique.

It has its own session and is no program's child, so neither a Ctrl-C nor a server that reaps its
children affects it. It imports little, because it stays in memory, and all of that at its start,
because it may outlive its environment.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from typing import IO

from esker.process.control import Launch, State, known_fields, line_of, make_folder
from esker.process.launcher import READ_BYTES, STOP_SECONDS, Lines, MemberProcess
from esker.process.restarts import BACKOFF_RESET_SECONDS, RestartLoop, describe_end
from esker.protocol.unix_sockets import CLIENTS, CONTROL, PEERS, SERVE_FOLDER, short_path

BACKLOG_BYTES_MAX = 1 << 20
"""Log lines are dropped for a program that is this far behind."""
TICK_SECONDS = 0.25
CAUSE_LINES = 20
_UNNAMED = "default"


def read_log_line(line: str) -> tuple[str, str]:
    """Return the level and the text of a line from the member's stderr."""
    try:
        fields = dict(json.loads(line))
        level, message = fields.pop("level"), fields.pop("msg")
    except (ValueError, TypeError, KeyError):  # A rejected flag, or a traceback.
        return "error", line
    if level == "fatal" and "error" in fields:
        return level, str(fields["error"])
    own = ("ts", "logger", "caller", "node")
    return level, " ".join([message, *(f"{k}={v}" for k, v in fields.items() if k not in own)])


class _Program:
    """A connection. `launch` is None until it has sent one, and once it has been refused."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection, self.fileno = connection, connection.fileno
        self.launch: Launch | None = None
        self.lines, self.unsent = Lines(), bytearray()

    def send(self, message: dict[str, object]) -> None:
        self.unsent += line_of(message)
        self.flush()

    def flush(self) -> None:
        try:
            del self.unsent[: self.connection.send(self.unsent)]
        except BlockingIOError:
            pass
        except OSError:  # The program is gone, which the next poll finds.
            self.unsent.clear()

    def refuse(self, error: str) -> None:
        self.launch = None
        self.send({"state": State(error=error, is_refused=True)._asdict()})


class Supervisor:
    """Runs one member for the connected programs.

    - `_programs`: oldest connection first.
    - `_running`: the launch of the member's current or last process.
    - `_proven`: the identity of the last one that has opened its files and ports.
    - `_kill_at`: when to kill a member that was told to stop, or None.
    - `_failed_at`: when the member last exited on an error of its own.
    - `_stderr`: the member's, until it ends.
    - `_errors`: what the member's current process has logged as errors.
    """

    def __init__(self, data_dir: Path, listener: socket.socket) -> None:
        self._data_dir, self._listener = data_dir, listener
        self._member = MemberProcess(
            "", client_url="", peer_url="", data_dir=data_dir, log_path=Path(os.devnull)
        )
        self._state = State()
        self._restarts = RestartLoop(self._member, self._start, self._ended)
        self._programs: list[_Program] = []
        self._running: Launch | None = None
        self._proven = ""
        self._kill_at: float | None = None
        self._failed_at = -BACKOFF_RESET_SECONDS
        self._stderr: IO[bytes] | None = None
        self._lines = Lines()
        self._errors: list[str] = []

    def run(self, first: socket.socket) -> None:
        """Return once the last program has left and the member has stopped.

        That program's connection stays open until this process exits, so it can wait for that. One
        that connects meanwhile is never accepted, and starts a new supervisor afterwards.
        """
        self._programs.append(_Program(first))
        control = self._control_inode()
        while self._poll([self._listener, *self._programs]):
            if self._restarts.is_due and self._control_inode() != control:
                return  # The directory was replaced. The programs start again in the new one.
            self._kill_if_late()
            # Until stderr has ended, the reason for an exit may be unread.
            if self._stderr is None and self._newest:
                self._restarts.step()
        self._stop()
        while self._stderr:
            self._poll([])
            self._kill_if_late()
        self._member.kill()
        if self._control_inode() == control:  # A socket would keep tools from copying the folder.
            for name in (CLIENTS, CONTROL, PEERS):
                (self._data_dir / SERVE_FOLDER / name).unlink(missing_ok=True)

    def _control_inode(self) -> int:
        with suppress(FileNotFoundError):
            return (self._data_dir / SERVE_FOLDER / CONTROL).stat().st_ino
        return 0

    # -- the member

    @property
    def _newest(self) -> Launch | None:
        launches = (each.launch for each in self._programs if each.launch)
        return max(launches, key=lambda launch: launch.since, default=None)

    def _follow_newest(self) -> None:
        newest, running = self._newest, self._running
        if newest and running and newest.identity != running.identity and self._kill_at is None:
            self._log("info", "restarting the member with another program's settings or release")
            self._publish(State(others=self._state.others))
            self._stop()
            self._restarts.reset()

    def _start(self) -> None:
        launch = self._running = self._newest
        assert launch is not None
        self._kill_at, member = None, self._member
        make_folder(self._data_dir)
        member.command, member.flags = tuple(launch.command), launch.flags | {"log-format": "json"}
        cwd = launch.cwd if os.path.isdir(launch.cwd) else "/"
        member.spawn(launch.environment | {"_ESKER_EMBEDDED": "1"}, errors=PIPE, cwd=cwd)
        assert member.process is not None
        self._stderr, self._lines, self._errors = member.process.stderr, Lines(), []
        self._publish(self._state._replace(pid=member.process.pid))

    def _stop(self) -> None:
        if self._member.running and self._kill_at is None:
            self._member.send_signal(signal.SIGTERM)
            self._kill_at = time.monotonic() + STOP_SECONDS

    def _kill_if_late(self) -> None:
        if self._stderr and self._kill_at is not None and time.monotonic() > self._kill_at:
            self._log("warn", "the member did not stop in time; killing it")
            self._member.kill()
            self._close_stderr()

    def _ended(self, cause: int | OSError, delay: float) -> None:
        if self._kill_at is not None:
            self._restarts.reset()
            return
        state, now = self._state.down(), time.monotonic()
        # A signal from outside says nothing about the next start.
        has_failed = cause not in (0, -signal.SIGKILL, -signal.SIGTERM)
        is_repeated = now - self._failed_at < BACKOFF_RESET_SECONDS
        if has_failed and (is_repeated or not self._state.is_listening):
            reasons = "" if isinstance(cause, OSError) else "\n".join(self._errors)
            state = state._replace(error=reasons or describe_end(cause))
            if self._refuse_unproven(state.error):
                return
        if has_failed:
            self._failed_at = now
        self._log("warn", f"the member ended ({describe_end(cause)}); restarting in {delay:g} s")
        self._publish(state)

    def _refuse_unproven(self, error: str) -> bool:
        """Go back to the older programs' launch if that of a newer one has never worked."""
        assert self._running is not None
        failed = self._running.identity
        serving = [each for each in self._programs if each.launch]
        culprits = [each for each in serving if each.launch and each.launch.identity == failed]
        if failed == self._proven or len(culprits) == len(serving):
            return False
        for program in culprits:
            program.refuse(error)
        self._follow_newest()
        return True

    def _read_progress(self) -> None:
        progress = self._member.progress()
        if self._kill_at is not None or self._running is None:
            return
        if progress.is_listening:
            self._proven = self._running.identity
        state = self._state._replace(
            is_listening=progress.is_listening,
            is_ready=progress.is_ready,
            others=progress.others or self._state.others,  # One that is starting knows none yet.
            problem=progress.problem,
            error="" if progress.is_listening else self._state.error,
        )
        if state != self._state:
            self._publish(state)

    def _read_log(self, stderr: IO[bytes]) -> None:
        data = os.read(stderr.fileno(), READ_BYTES)
        for line in self._lines.feed(data):
            level, text = read_log_line(line)
            if level in ("error", "fatal"):
                self._errors = [*self._errors, text][-CAUSE_LINES:]
            self._log(level, text)
        if not data:
            self._close_stderr()

    def _close_stderr(self) -> None:
        assert self._stderr is not None
        self._stderr.close()
        self._stderr = None

    # -- the programs

    def _poll(self, sockets: list[socket.socket | _Program]) -> bool:
        """Wait for events and handle them. Return False if the last program has left."""
        behind = [program for program in self._programs if program.unsent]
        timeout = TICK_SECONDS
        sources: list[socket.socket | _Program | IO[bytes]] = [*sockets]
        if self._stderr and self._member.lifeline:
            sources += [self._member.lifeline, self._stderr]
        elif self._newest and (self._restarts.is_due or self._member.lifeline):
            timeout = 0.005  # The member is about to start, or to be found dead.
        readable, writable, _ = select.select(sources, behind, [], timeout)
        for program in writable:
            program.flush()
        for source in readable:
            if isinstance(source, _Program):
                if not self._read_program(source):
                    return False
            elif source is self._listener:
                self._programs.append(_Program(self._listener.accept()[0]))
            elif isinstance(source, socket.socket):
                self._read_progress()
            else:
                self._read_log(source)
        return True

    def _read_program(self, program: _Program) -> bool:
        """Return False if it was the last one, and has left."""
        data = b""
        with suppress(ConnectionResetError):
            data = program.connection.recv(READ_BYTES)
        for line in program.lines.feed(data):
            self._welcome(program, json.loads(line))
        if not data:
            if not any(each.launch for each in self._programs if each is not program):
                return False
            self._programs.remove(program)
            program.connection.close()
            self._follow_newest()
        return True

    def _welcome(self, program: _Program, message: dict[str, object] | None) -> None:
        newest = self._newest
        if message is None:
            program.send({"state": self._state._asdict(), "launch": newest and newest._asdict()})
            return
        launch = Launch(**known_fields(Launch, message))
        name, theirs = launch.flags["name"], newest.flags["name"] if newest else _UNNAMED
        if theirs not in (name, _UNNAMED):
            program.refuse(f"another program serves it as {theirs!r}, and not as {name!r}")
            return
        program.launch = launch
        self._follow_newest()
        program.send({"state": self._state._asdict()})

    def _publish(self, state: State) -> None:
        self._state = state
        for program in self._programs:
            if program.launch:
                program.send({"state": state._asdict()})

    def _log(self, level: str, text: str) -> None:
        oldest = next((each for each in self._programs if each.launch), None)
        if oldest and len(oldest.unsent) < BACKLOG_BYTES_MAX:
            oldest.send({"log": [level, text]})


def _main() -> None:
    """stdin and stderr are the first program's connection, so it sees why a start has failed."""
    data_dir = Path(sys.argv[1])
    folder = make_folder(data_dir)
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return  # Another program was faster.
    (folder / CONTROL).unlink(missing_ok=True)
    with short_path(folder / CONTROL) as path:
        listener = socket.create_server(path, family=socket.AF_UNIX)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number in (signal.SIGINT, signal.SIGTERM):
        # A service manager may signal every process, while the programs still need their member.
        signal.signal(number, lambda *_: None)
    if os.fork():
        os._exit(0)
    os.chdir("/")
    first = socket.socket(fileno=os.dup(0))
    for stream in (0, 2):
        os.dup2(1, stream)  # That is /dev/null.
    supervisor = Supervisor(data_dir, listener)
    try:
        supervisor.run(first)
    except Exception:
        with suppress(OSError):
            first.send(traceback.format_exc().encode())
    os.close(lock)
    os._exit(0)


if __name__ == "__main__":
    _main()
