"""The process between the programs that call `esker.serve` on a directory, and their member.

    program ─┐
    program ─┼── <data-dir>/serve/control ── supervisor ── lifeline, stderr ── member
    program ─┘

One rule: a supervisor runs only the member of the program that started it, because another program
may live in another container. It restarts that member whenever it exits, for as long as a program
with the same identity is connected. Older programs share the member. A newer one checks its own
settings, and then this supervisor leaves, so that the newer program can start its own. If that ends
or fails, the newest of the remaining programs is next. A lock on the `serve` folder makes the
supervisor unique.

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
from typing import IO, Any

from esker.process.control import Launch, State, known_fields, line_of, make_folder
from esker.process.launcher import POLL_SECONDS, READ_BYTES, STOP_SECONDS, Lines, MemberProcess
from esker.process.restarts import BACKOFF_RESET_SECONDS, RestartLoop, describe_end
from esker.protocol.unix_sockets import CLIENTS, CONTROL, PEERS, SERVE_FOLDER, short_path

BACKLOG_BYTES_MAX = 1 << 20
"""Log lines are dropped for a program that is this far behind."""
TICK_SECONDS = 0.25
HEAD_START_SECONDS = 2.0
"""How long the other programs wait for the successor to start its supervisor."""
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
    """A connection. `launch` is None until it has sent one, and once it has left or been refused.

    `is_checking`: it was asked to check its settings, and hears no more of this member.
    """

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection, self.fileno = connection, connection.fileno
        self.launch: Launch | None = None
        self.is_checking = False
        self.lines, self.unsent = Lines(), bytearray()

    def read(self) -> list[Any] | None:
        """Return the messages that have arrived, or None if the program has left."""
        data = b""
        with suppress(ConnectionResetError):
            data = self.connection.recv(READ_BYTES)
        return list(map(json.loads, self.lines.feed(data))) if data else None

    def wait_for_launch(self) -> None:
        messages: list[Any] | None = []
        while messages == []:
            select.select([self], [], [])
            messages = self.read()
        if messages:
            self.launch = Launch(**known_fields(Launch, messages[0]))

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
    - `_launch`: that of the first program.
    - `_successor`: the program that has checked its settings, and takes over.
    - `_last`: the program with which this member ends. It waits for that, and gets the last logs.
    - `_is_proven`: the member has opened its files and ports at least once.
    - `_failed_at`: when the member last exited on an error of its own.
    - `_stderr`: the member's, until it ends.
    - `_errors`: what the member's current process has logged as errors.
    """

    def __init__(self, data_dir: Path, listener: socket.socket, first: _Program) -> None:
        assert first.launch is not None
        self._data_dir, self._listener, self._launch = data_dir, listener, first.launch
        self._member = MemberProcess(
            "", client_url="", peer_url="", data_dir=data_dir, log_path=Path(os.devnull)
        )
        self._state = State()
        self._restarts = RestartLoop(self._member, self._start, self._ended)
        self._programs = [first]
        self._successor: _Program | None = None
        self._last: _Program | None = None
        self._is_proven = False
        self._is_stopping = False
        self._failed_at = -BACKOFF_RESET_SECONDS
        self._stderr: IO[bytes] | None = None
        self._lines = Lines()
        self._errors: list[str] = []

    def run(self) -> None:
        """Return once the member has stopped for good. A program that connects while it stops is
        never accepted, and tries again once this process has exited.
        """
        control = self._control_inode()
        while self._own() and not self._successor:
            if self._restarts.is_due and self._control_inode() != control:
                return  # The directory was replaced. The programs start again in the new one.
            # Until stderr has ended, the reason for an exit may be unread.
            if self._stderr is None:
                self._restarts.step()
            self._poll([self._listener, *self._programs])
            self._review()
        self._stop()
        if self._control_inode() == control:  # A socket would keep tools from copying the folder.
            for name in (CLIENTS, CONTROL, PEERS):
                (self._data_dir / SERVE_FOLDER / name).unlink(missing_ok=True)

    def hand_over(self) -> None:
        """Call this after releasing the lock. Each program starts a supervisor once its connection
        ends, so the successor's ends first. An older program would restart the member in vain.
        """
        launches = self._launches()
        successor = self._successor or max(launches, key=lambda p: launches[p].rank, default=None)
        for program in self._programs:
            if program is successor or not program.launch:
                program.connection.close()
        deadline = time.monotonic() + HEAD_START_SECONDS
        while len(launches) > 1 and not self._control_inode() and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)

    def _control_inode(self) -> int:
        with suppress(FileNotFoundError):
            return (self._data_dir / SERVE_FOLDER / CONTROL).stat().st_ino
        return 0

    # -- the member

    def _start(self) -> None:
        launch, member = self._launch, self._member
        make_folder(self._data_dir)
        member.command, member.flags = tuple(launch.command), launch.flags | {"log-format": "json"}
        environment = {**launch.environment, "_ESKER_EMBEDDED": "1"}
        member.spawn(environment, errors=PIPE, cwd=launch.directory)
        assert member.process is not None
        self._stderr, self._lines, self._errors = member.process.stderr, Lines(), []
        self._publish(self._state._replace(pid=member.process.pid))

    def _stop(self) -> None:
        if self._member.running:
            self._member.send_signal(signal.SIGTERM)
        if self._launches():
            self._log("info", "restarting the member with another program's settings or release")
        self._publish(State(others=self._state.others))
        self._is_stopping, deadline = True, time.monotonic() + STOP_SECONDS
        while self._stderr and time.monotonic() < deadline:
            self._poll([])
        if self._stderr:
            self._log("warn", "the member did not stop in time; killing it")
        self._member.kill()

    def _ended(self, cause: int | OSError, delay: float) -> None:
        state, now = self._state.down(), time.monotonic()
        # A signal from outside says nothing about the next start.
        has_failed = cause not in (0, -signal.SIGKILL, -signal.SIGTERM)
        is_repeated = now - self._failed_at < BACKOFF_RESET_SECONDS
        if has_failed and (is_repeated or not self._state.is_listening):
            reasons = "" if isinstance(cause, OSError) else "\n".join(self._errors)
            state = state._replace(error=reasons or describe_end(cause))
            if self._give_up(state.error):
                return
        if has_failed:
            self._failed_at = now
        self._log("warn", f"the member ended ({describe_end(cause)}); restarting in {delay:g} s")
        self._publish(state)

    def _give_up(self, error: str) -> bool:
        """Let other programs try if this member has failed, and has never worked."""
        own = self._own()
        if not error or self._is_proven or len(own) == len(self._launches()):
            return False
        for program in own:
            program.refuse(error)
        return True

    def _read_progress(self) -> None:
        progress = self._member.progress()
        if self._is_stopping:
            return
        self._is_proven |= progress.is_listening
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
            stderr.close()
            self._stderr = None

    # -- the programs

    def _launches(self) -> dict[_Program, Launch]:
        return {each: each.launch for each in self._programs if each.launch}

    def _own(self) -> dict[_Program, Launch]:
        """The programs that would run the same member."""
        launches, identity = self._launches(), self._launch.identity
        return {each: launch for each, launch in launches.items() if launch.identity == identity}

    def _is_newer(self, launch: Launch) -> bool:
        ranks = [each.rank for each in self._own().values()]
        return bool(ranks) and launch.rank > max(ranks)

    def _review(self) -> None:
        """Ask the programs that are newer than all of this member's to check their settings."""
        for program, launch in self._launches().items():
            if not program.is_checking and self._is_newer(launch):
                program.is_checking = True
                program.send({"check": self._launch.ports})

    def _poll(self, sockets: list[socket.socket | _Program]) -> None:
        """Wait for events and handle them."""
        behind = [program for program in self._programs if program.unsent]
        timeout = TICK_SECONDS
        sources: list[socket.socket | _Program | IO[bytes]] = [*sockets]
        if self._stderr and self._member.lifeline:
            sources += [self._member.lifeline, self._stderr]
        elif self._restarts.is_due or self._member.lifeline or not self._own():
            timeout = 0.005  # The member is about to start, to be found dead, or to be given up.
        readable, writable, _ = select.select(sources, behind, [], timeout)
        for program in writable:
            program.flush()
        for source in readable:
            if isinstance(source, _Program):
                self._read_program(source)
            elif source is self._listener:
                self._programs.append(_Program(self._listener.accept()[0]))
            elif isinstance(source, socket.socket):
                self._read_progress()
            else:
                self._read_log(source)

    def _read_program(self, program: _Program) -> None:
        messages = program.read()
        if messages is None:
            program.launch = None
            if self._own():
                self._programs.remove(program)
                program.connection.close()
            else:
                self._last = program
        for message in messages or ():
            if message is None:
                program.send({"state": self._state._asdict(), "launch": self._launch._asdict()})
            elif "checked" not in message:
                self._welcome(program, Launch(**known_fields(Launch, message)))
            elif message["checked"]:
                program.refuse(message["checked"])
            else:
                self._successor = program

    def _welcome(self, program: _Program, launch: Launch) -> None:
        """An unnamed member may get a name, and its older programs may then stay."""
        name, served = launch.flags["name"], self._launch.flags["name"]
        if served not in (name, _UNNAMED) and (self._is_newer(launch) or name != _UNNAMED):
            program.refuse(f"another program serves it as {served!r}, and not as {name!r}")
            return
        program.launch = launch
        self._review()
        self._give_up(self._state.error)
        if self._own() and not program.is_checking:
            program.send({"state": self._state._asdict()})

    def _publish(self, state: State) -> None:
        self._state = state
        for program in self._launches():
            if not program.is_checking:
                program.send({"state": state._asdict()})

    def _log(self, level: str, text: str) -> None:
        oldest = next(iter(self._launches()), self._last)
        if oldest and len(oldest.unsent) < BACKLOG_BYTES_MAX:
            oldest.send({"log": [level, text]})


def _main() -> None:
    """stdin and stderr are the first program's connection, so it sees why a start has failed."""
    data_dir = Path(sys.argv[1])
    try:
        folder = make_folder(data_dir)
    except OSError as error:
        sys.exit(str(error))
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
    first = _Program(socket.socket(fileno=os.dup(0)))
    for stream in (0, 2):
        os.dup2(1, stream)  # That is /dev/null.
    try:
        first.wait_for_launch()
        supervisor = Supervisor(data_dir, listener, first)
        supervisor.run()
        os.close(lock)
        supervisor.hand_over()
    except Exception:
        with suppress(OSError):
            first.connection.send(traceback.format_exc().encode())
    os._exit(0)


if __name__ == "__main__":
    _main()
