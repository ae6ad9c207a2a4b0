"""The process between the programs that call `esker.serve` on a directory, and their member.

    program ─┐
    program ─┼── <data-dir>/serve/control ── supervisor ── lifeline, stderr ── member
    program ─┘

One rule: the member runs for as long as any program is connected to the control socket. The
supervisor restarts it whenever it exits, and stops it when the last connection ends, whether that
program has left its block or was killed. A lock on the `serve` folder makes the supervisor unique.

It has its own session and is no program's child, so neither a Ctrl-C nor a server that reaps its
children affects it. It imports little, because it stays in memory.

Programs send nothing. They receive JSON lines: `{"state": State}` at once and after every change,
and `{"log": line}`, which only the oldest connection gets.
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
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from typing import IO, NamedTuple

from esker.process.launcher import READ_BYTES, STOP_SECONDS, Lines, MemberProcess
from esker.process.restarts import RestartLoop, describe_end

FOLDER, CONTROL, CLIENTS = "serve", "control", "clients"
FOLDER_BYTES_MAX = 90
"""With a socket's name, this fits in the 104 bytes of macOS and the 108 of Linux."""
BACKLOG_BYTES_MAX = 1 << 20
"""Log lines are dropped for a program that is this far behind."""
TICK_SECONDS = 0.25
CAUSE_LINES = 20


class State(NamedTuple):
    """What programs know about their member.

    - `flags`: those of the program that started the supervisor.
    - `pid`: that of the member, or 0 while it is down.
    - `is_listening`, `is_ready`, `others`: see `node.runtime.lifeline.Progress`.
    - `error`: why its last start failed, until one succeeds.
    """

    flags: dict[str, str]
    pid: int = 0
    is_listening: bool = False
    is_ready: bool = False
    others: Sequence[str] = ()
    error: str = ""


def socket_folder(data_dir: Path) -> Path:
    """Return a path to the `serve` folder that suits a socket's URL: itself, or a link in /tmp."""
    folder = data_dir / FOLDER
    name = os.fsencode(folder)
    if len(name) <= FOLDER_BYTES_MAX and b"," not in name:
        return folder
    return Path(f"/tmp/esker-{os.geteuid()}-{zlib.crc32(name):08x}{zlib.adler32(name):08x}")


def make_folder(data_dir: Path) -> None:
    """Create the `serve` folder, which only its owner may enter, and its link. Raises OSError."""
    folder, link = data_dir / FOLDER, socket_folder(data_dir)
    for directory in reversed((data_dir, *data_dir.parents)):
        if not directory.exists():
            directory.mkdir(0o700, exist_ok=True)
            # Otherwise a power failure could lose the directory, and a synced WAL with it.
            parent = os.open(directory.parent, os.O_RDONLY)
            try:
                os.fsync(parent)
            finally:
                os.close(parent)
    folder.mkdir(0o700, exist_ok=True)
    if folder.stat().st_uid != os.geteuid():
        raise PermissionError(f"{folder} belongs to user {folder.stat().st_uid}")
    folder.chmod(0o700)
    if link != folder:
        with suppress(FileExistsError):
            link.symlink_to(folder)
        if link.lstat().st_uid != os.geteuid() or link.readlink() != folder:
            raise PermissionError(f"{link} is not this user's link to {folder}")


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


class Supervisor:
    """Runs one member for the connected programs.

    - `_programs`: the unsent bytes of each connection, oldest connection first.
    - `_stderr`: the member's, until it ends.
    - `_errors`: what the member's current process has logged as errors.
    """

    def __init__(self, data_dir: Path, flags: dict[str, str], listener: socket.socket) -> None:
        self._data_dir, self._listener = data_dir, listener
        self._member = MemberProcess(
            flags["name"],
            client_url=flags["listen-client-urls"],
            peer_url=flags["listen-peer-urls"],
            data_dir=data_dir,
            log_path=Path(os.devnull),
        )
        self._member.flags = flags | {"log-format": "json"}
        self._state = State(flags)
        self._restarts = RestartLoop(self._member, self._start, self._ended)
        self._programs: dict[socket.socket, bytearray] = {}
        self._stderr: IO[bytes] | None = None
        self._lines = Lines()
        self._errors: list[str] = []

    def run(self, first: socket.socket) -> None:
        """Return once the last program has left and the member has stopped.

        That program's connection stays open until this process exits, so it can wait for that. One
        that connects meanwhile is never accepted, and starts a new supervisor afterwards.
        """
        self._add(first)
        control = self._control_inode()
        while self._poll([self._listener, *self._programs]):
            if self._restarts.is_due and self._control_inode() != control:
                return  # The directory was replaced. The programs start again in the new one.
            if self._stderr is None:  # Until then, the reason for an exit may be unread.
                self._restarts.step()
        self._stop()

    def _control_inode(self) -> int:
        with suppress(FileNotFoundError):
            return (self._data_dir / FOLDER / CONTROL).stat().st_ino
        return 0

    def _start(self) -> None:
        make_folder(self._data_dir)
        self._member.launch({"_ESKER_EMBEDDED": "1"}, errors=PIPE)
        process = self._member.process
        assert process is not None
        self._stderr, self._lines, self._errors = process.stderr, Lines(), []
        self._publish(self._state._replace(pid=process.pid))

    def _ended(self, cause: int | OSError, delay: float) -> None:
        state = self._state._replace(pid=0, is_listening=False, is_ready=False)
        if isinstance(cause, OSError):
            self._log("error", f"cannot start the member: {cause}")
            state = state._replace(error=str(cause))
        elif self._state.is_listening or cause in (0, -signal.SIGKILL, -signal.SIGTERM):
            # A signal from outside says nothing about the next start.
            reason = describe_end(cause)
            self._log("warn", f"the member exited ({reason}); restarting in {delay:g} s")
        else:
            state = state._replace(error="\n".join(self._errors) or describe_end(cause))
        self._publish(state)

    def _stop(self) -> None:
        if self._member.running:
            self._member.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        while self._stderr and time.monotonic() < deadline:
            self._poll([])
        if self._stderr:
            self._log("warn", "the member did not stop in time; killing it")
        self._member.kill()

    def _poll(self, sockets: list[socket.socket]) -> bool:
        """Wait for events and handle them. Return False if the last program has left."""
        behind = [program for program, unsent in self._programs.items() if unsent]
        timeout = 0 if self._restarts.is_due else TICK_SECONDS
        sources: list[socket.socket | IO[bytes]] = [*sockets]
        if self._stderr and self._member.lifeline:
            sources += [self._member.lifeline, self._stderr]
        readable, writable, _ = select.select(sources, behind, [], timeout)
        for program in writable:
            self._flush(program)
        for source in readable:
            if source is self._listener:
                self._add(self._listener.accept()[0])
            elif source is self._member.lifeline:
                self._read_progress()
            elif not isinstance(source, socket.socket):
                self._read_log(source)
            elif len(self._programs) == 1:
                return False
            else:
                del self._programs[source]
                source.close()
        return True

    def _read_progress(self) -> None:
        is_listening, _, is_ready, others = self._member.progress()
        state = self._state._replace(
            is_listening=is_listening,
            is_ready=is_ready,
            others=others or self._state.others,  # A member that is starting knows none yet.
            error="" if is_listening else self._state.error,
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
            self._stderr = None
            stderr.close()

    def _add(self, program: socket.socket) -> None:
        program.setblocking(False)
        self._programs[program] = bytearray()
        self._send(program, {"state": self._state._asdict()})

    def _publish(self, state: State) -> None:
        self._state = state
        for program in self._programs:
            self._send(program, {"state": state._asdict()})

    def _log(self, level: str, text: str) -> None:
        oldest, unsent = next(iter(self._programs.items()))
        if len(unsent) < BACKLOG_BYTES_MAX:
            self._send(oldest, {"log": [level, text]})

    def _send(self, program: socket.socket, message: dict[str, object]) -> None:
        self._programs[program] += f"{json.dumps(message)}\n".encode()
        self._flush(program)

    def _flush(self, program: socket.socket) -> None:
        unsent = self._programs[program]
        try:
            del unsent[: program.send(unsent)]
        except BlockingIOError:
            pass
        except OSError:  # The program is gone, which the next poll finds.
            unsent.clear()


def _main() -> None:
    """stdin and stderr are the first program's connection, so it sees why a start has failed."""
    data_dir, flags = Path(sys.argv[1]), json.loads(sys.argv[2])
    lock = os.open(data_dir / FOLDER, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return  # Another program was faster.
    make_folder(data_dir)
    folder = socket_folder(data_dir)
    (folder / CONTROL).unlink(missing_ok=True)
    listener = socket.create_server(str(folder / CONTROL), family=socket.AF_UNIX)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number in (signal.SIGINT, signal.SIGTERM):
        # A service manager may signal every process, while the programs still need their member.
        signal.signal(number, lambda *_: None)
    if os.fork():
        os._exit(0)
    first = socket.socket(fileno=os.dup(0))
    for stream in (0, 2):
        os.dup2(1, stream)  # That is /dev/null.
    supervisor = Supervisor(data_dir, flags, listener)
    try:
        supervisor.run(first)
    except Exception:
        with suppress(OSError):
            first.send(traceback.format_exc().encode())
    if folder.is_symlink():
        folder.unlink()
    os.close(lock)
    os._exit(0)


if __name__ == "__main__":
    _main()
