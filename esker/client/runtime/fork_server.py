"""The process that forks the children of a pool, and what those children do.

    parent ── control ── fork server ─┬─ child ── its subprocesses
       └──────── calls, report ───────┴─ child

The server is forked once, before the parent starts threads, so no child inherits a held lock. Each
child leads a process group. The server kills that group when the child ends, and kills all groups
when the parent ends or stops sending heartbeats.

The parent sends the server two sockets for each child. `calls` carries pickled requests and
replies. On `report`, the server writes the child's process ID and later its exit code, and in
between, the child writes its stack if it crashes or is interrupted.
"""

from __future__ import annotations

import faulthandler
import gc
import logging
import os
import pickle
import select
import signal
import socket
import struct
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, NoReturn

from esker.client.errors import JobRemoved, TimeLimitExceeded
from esker.client.runtime.termination import handle_here

LENGTH = struct.Struct("!I")
FORK, HEARTBEAT = b"f", b"."
END_OF_STACK = b"\0"
INTERRUPTS: dict[type[BaseException], str] = {TimeLimitExceeded: "SIGUSR1", JobRemoved: "SIGUSR2"}
"""The signals that raise these in a child. Windows lacks them, so they are given by name."""
_SHUTDOWN_SIGNALS = "SIGINT", "SIGTERM", "SIGHUP"
_PR_SET_CHILD_SUBREAPER = 36

Describe = Callable[[BaseException], tuple[str, str]]


class Reply(NamedTuple):
    """`error` has the name of an exception's class, and its traceback."""

    value: Any
    error: tuple[str, str] | None
    was_signaled: bool
    peak_bytes: int


def framed(message: object) -> bytes:
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return LENGTH.pack(len(data)) + data


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def start(
    function: Callable[..., object], describe: Describe, silence_seconds: float
) -> tuple[int, socket.socket]:
    """Return the server's process ID, and its control socket."""
    ours, theirs = socket.socketpair()
    parent = os.getpid()
    _flush()
    if not (pid := os.fork()):
        ours.close()
        serve = _Child(function, describe).serve
        _exit_after(_Server(theirs, parent, serve, silence_seconds).run)
    theirs.close()
    return pid, ours


def _exit_after(work: Callable[[], object]) -> NoReturn:
    """A fork must neither return into its parent's code, nor run its exit handlers."""
    status = 1
    try:
        work()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        _flush()
        os._exit(status)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()


class _Server:
    """`_reports` has the report socket of each child, by process ID."""

    def __init__(
        self,
        control: socket.socket,
        parent: int,
        serve: Callable[[socket.socket, socket.socket], object],
        silence_seconds: float,
    ) -> None:
        self._control, self._parent, self._serve = control, parent, serve
        self._silence_seconds = silence_seconds
        self._reports: dict[int, socket.socket] = {}
        self._wakeups, self._waker = socket.socketpair()

    def run(self) -> None:
        self._prepare()
        sockets = select.poll()
        sockets.register(self._control, select.POLLIN)
        sockets.register(self._wakeups, select.POLLIN)
        heard_at = time.monotonic()
        try:
            # Another fork of the parent may keep the control socket open.
            while os.getppid() == self._parent:
                ready = dict(sockets.poll(100 * self._silence_seconds))
                if self._wakeups.fileno() in ready:
                    self._wakeups.recv(4096)
                if self._control.fileno() in ready:
                    if not self._obey():
                        return
                    heard_at = time.monotonic()
                elif time.monotonic() - heard_at > self._silence_seconds:
                    self._kill_all()  # A frozen parent is about to lose its claims.
                self._reap()
        finally:
            self._kill_all()

    def _prepare(self) -> None:
        os.setsid()  # It outlives a SIGKILL to its parent's group, to end the children.
        self._control.setblocking(True)
        self._waker.setblocking(False)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        for name in (*_SHUTDOWN_SIGNALS, "SIGCHLD"):
            signal.signal(signal.Signals[name], lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        if sys.platform == "linux":
            # In a container, the parent may be process 1, which would collect zombies.
            with suppress(ImportError, OSError, AttributeError):
                import ctypes

                ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        gc.freeze()  # A collection in a child would copy every page that has an object.

    def _obey(self) -> bool:
        """Return False if the parent has closed its end."""
        message, descriptors, _, _ = socket.recv_fds(self._control, 1, 2)
        sockets = [socket.socket(fileno=each) for each in descriptors]
        if len(sockets) == 2:
            self._fork(*sockets)
        return bool(message)

    def _fork(self, calls: socket.socket, report: socket.socket) -> None:
        for each in (calls, report):
            each.set_inheritable(False)
        try:
            pid = os.fork()
        except OSError as error:
            _write(report, b"%b\n" % str(error).encode())
            report.close()
        else:
            if not pid:
                _exit_after(partial(self._become_child, calls, report))
            self._reports[pid] = report
            _write(report, b"%d\n" % pid)
        calls.close()

    def _become_child(self, calls: socket.socket, report: socket.socket) -> None:
        os.setsid()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for each in (self._control, self._wakeups, self._waker, *self._reports.values()):
            each.close()
        self._serve(calls, report)
        logging.shutdown()

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if report := self._reports.pop(ended[0], None):
                    kill_group(ended[0])
                    _write(report, b"%b%d\n" % (END_OF_STACK, os.waitstatus_to_exitcode(ended[1])))
                    report.close()

    def _kill_all(self) -> None:
        for pid in self._reports:
            os.kill(pid, signal.SIGKILL)  # It may not have its group yet.
            kill_group(pid)


def _write(report: socket.socket, data: bytes) -> None:
    with suppress(OSError):
        report.send(data, socket.MSG_DONTWAIT)


class _Child:
    """Calls the pool's function for each request, until the parent closes the socket."""

    def __init__(self, function: Callable[..., object], describe: Describe) -> None:
        self._function, self._describe = function, describe
        self._is_calling = self._was_signaled = False

    def serve(self, calls: socket.socket, report: socket.socket) -> None:
        import resource

        pid, unit = os.getpid(), 1 if sys.platform == "darwin" else 1024
        calls.setblocking(True)
        # The parent decides when a call ends, even if every process is told to shut down.
        for name in _SHUTDOWN_SIGNALS:
            handle_here(signal.Signals[name], self._note_shutdown)
        # These work without the GIL, so they also show a call that is stuck in C.
        faulthandler.enable(report)
        for kind, name in INTERRUPTS.items():
            signal.signal(signal.Signals[name], partial(self._interrupt, kind))
            faulthandler.register(signal.Signals[name], report, chain=True)
        with calls.makefile("rb") as requests, suppress(ConnectionError):
            calls.sendall(HEARTBEAT)
            while header := requests.read(LENGTH.size):
                request = requests.read(LENGTH.unpack(header)[0])
                value, error = copy_context().run(self._call, request)
                if os.getpid() != pid:  # The function has forked, and both processes have returned.
                    return
                _flush()
                peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
                calls.sendall(framed(Reply(value, error, self._was_signaled, peak_bytes)))

    def _call(self, request: bytes) -> tuple[object, tuple[str, str] | None]:
        self._was_signaled = False
        try:
            try:
                self._is_calling = True
                return self._function(*pickle.loads(request)), None
            finally:
                self._is_calling = False
        except BaseException as error:
            return None, self._describe(error)

    def _note_shutdown(self) -> None:
        self._was_signaled = True

    def _interrupt(self, kind: type[BaseException], *_: object) -> None:
        if self._is_calling:
            raise kind
