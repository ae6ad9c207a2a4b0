"""A pool of child processes, so that no job can harm the process that holds the claims.

`runtime/fork_server.py` has the other end, and draws the processes.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self

from esker.client.errors import ChildFailed, JobRemoved, PoolBroken, TimeLimitExceeded
from esker.client.recipes.queues.attempts import Job
from esker.client.recipes.queues.outcomes import describe
from esker.client.runtime import fork_server
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.runtime.fork_server import END_OF_STACK, LENGTH, Reply, framed, kill_group
from esker.client.settings import log

GRACE_SECONDS = 5.0
"""How long a child gets to handle an interruption, or to exit, before it is killed."""
_SILENT_SHARE = 0.6
"""A lease lasts for at least two thirds of its TTL after its holder has frozen."""
_HEARTBEATS_PER_TTL = 20
_SIGNAL_SECONDS = 0.2
"""How long the parent may take to act on a shutdown signal that a child has got too."""
_STACK_BYTES_MAX = 1 << 20


@dataclass(frozen=True)
class ProcessLimits:
    """The limits for jobs in child processes. None means no limit.

    Attributes:
        time_limit: Seconds until a job gets TimeLimitExceeded. It is killed five seconds later.
        max_jobs: A child is replaced after this many jobs.
        max_memory: It is also replaced after a job if its resident memory has reached these bytes.
    """

    time_limit: float | None = 3600
    max_jobs: int | None = 1000
    max_memory: int | None = None

    def __post_init__(self) -> None:
        for name, limit in vars(self).items():
            if limit is not None and not limit > 0:
                raise ValueError(f"`{name}` must be positive, or None, not {limit!r}")


class ProcessPool:
    """Child processes that call one `function`, for the handlers of `Queue.work`.

    Creating it forks a copy of this process, from which the children are forked as needed. So do
    that early, while there are no threads and no connections. Use it in a `with` block, and on one
    event loop. The children end with that block or this process, as do the processes that they
    have started. They are also killed if this process freezes for most of `ttl`, which should be
    that of `work`.
    """

    def __init__(
        self, function: Callable[..., object], limits: ProcessLimits | None = None, *, ttl: int = 10
    ) -> None:
        self.limits, self._ttl = limits or ProcessLimits(), max(2, ttl)
        self._server, self._control = fork_server.start(
            function, describe, _SILENT_SHARE * self._ttl
        )
        self._control.setblocking(False)
        self._idle: list[_Process] = []
        self._processes: set[_Process] = set()
        self._heartbeat: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._control, suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)
            os.waitpid(self._server, 0)

    @asynccontextmanager
    async def child(self) -> AsyncIterator[Child]:
        """Reserve a child for one job, during an `async with` block."""
        child = Child(self._take, self.limits.time_limit)
        try:
            yield child
        finally:
            if (process := child.process) is not None:
                process.jobs += 1
                if self._is_worn_out(process):
                    process.retire()
                else:
                    self._idle.append(process)

    async def stop_children(self) -> None:
        """Let them exit. Call this before the event loop ends."""
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        self._heartbeat = None
        for process in self._processes:
            process.retire()
        if self._processes:
            await asyncio.wait([each.ended for each in self._processes], timeout=2 * GRACE_SECONDS)

    def _is_worn_out(self, process: _Process) -> bool:
        max_jobs, max_memory = self.limits.max_jobs, self.limits.max_memory
        has_grown = max_memory is not None and process.peak_bytes >= max_memory
        is_spent = max_jobs is not None and process.jobs >= max_jobs
        return has_grown or is_spent or process.has_failed

    async def _take(self) -> _Process:
        while self._idle:
            if (process := self._idle.pop()).is_usable:
                return process
        if self._heartbeat is None:
            self._send_heartbeat()
        while True:
            try:
                process = await _Process.start(self._control)
            except ConnectionError as error:
                raise PoolBroken("the process that forks the children was killed") from error
            except OSError as error:  # That is not the job's fault.
                log.warning("cannot start a child process, retrying: %s", error)
                await asyncio.sleep(PAUSE_SECONDS_MAX)
            else:
                self._processes = {each for each in self._processes if not each.ended.done()}
                self._processes.add(process)
                return process

    def _send_heartbeat(self) -> None:
        try:
            with suppress(BlockingIOError):
                self._control.send(fork_server.HEARTBEAT)
        except OSError:
            for process in self._processes:  # Nobody would end them if this process were killed.
                process.abandon()
        seconds = self._ttl / _HEARTBEATS_PER_TTL
        self._heartbeat = asyncio.get_running_loop().call_later(seconds, self._send_heartbeat)


class Child:
    """A child of a `ProcessPool`. If it is killed, its next call gets a new process."""

    def __init__(self, take: Callable[[], Awaitable[_Process]], time_limit: float | None) -> None:
        self._take, self._time_limit = take, time_limit
        self.process: _Process | None = None

    def replace_after_job(self) -> None:
        """Treat it as if its function had raised, which kills the processes that it has started."""
        if self.process is not None:
            self.process.has_failed = True

    async def call(
        self, *arguments: object, job: Job | None = None, time_limit: float | None = None
    ) -> Any:
        """Return what the pool's function returns. It starts with fresh context variables.

        If this is canceled, the child is killed before the cancellation is passed on.

        Args:
            arguments: Those of the function. They are pickled, as is its result.
            job: If this job is removed, the function gets JobRemoved, as at its time limit.
            time_limit: It replaces that of the pool.

        Raises:
            ChildFailed: The function has raised, or the child has died.
            PoolBroken: No child can be started. Pass this on, and `work` stops.
        """
        request = framed(arguments)
        if self.process is None or not self.process.is_usable:
            self.process = await self._take()
        process = self.process
        try:
            process.send(request, time_limit or self._time_limit)
            try:
                return await process.result()
            except asyncio.CancelledError:
                if not (job and job.delivery.block and job.delivery.block.is_removed):
                    raise
                process.interrupt(JobRemoved)
                return await process.result()
        except asyncio.CancelledError:
            process.kill()
            await asyncio.wait([process.ended], timeout=GRACE_SECONDS)
            raise


class _Process:
    """The parent's end of a child.

    - `ended`: done once the child and its group are dead, with its last stack and its exit code.
    - `has_failed`: a call has raised, and may have left threads or subprocesses behind.
    - `_interruption`: what it has been told to raise. It is not used again afterwards.
    - `_timer`: interrupts it, and then kills it.
    - `_length`: that of the reply whose header has been read.
    """

    def __init__(
        self,
        pid: int,
        calls: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        report: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    ) -> None:
        self.jobs = self.peak_bytes = 0
        self.has_failed = False
        self._pid, (self._replies, self._requests) = pid, calls
        self._interruption: type[BaseException] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._length: int | None = None
        self._report = report[1]
        self.ended = asyncio.create_task(self._read_report(report[0]))

    @classmethod
    async def start(cls, control: socket.socket) -> _Process:
        """Raises ConnectionError if the fork server is gone, or else OSError."""
        streams = []
        try:
            with ExitStack() as theirs:
                descriptors = []
                for _ in ("calls", "report"):
                    own, other = socket.socketpair()
                    descriptors.append(theirs.enter_context(other).fileno())
                    streams.append(await asyncio.open_connection(sock=own, limit=_STACK_BYTES_MAX))
                socket.send_fds(control, [fork_server.FORK], descriptors)
            calls, report = streams
            if not (line := (await report[0].readline()).strip()).isdigit():
                raise OSError(line.decode() or "the fork server did not respond")
            # Until it has set up its signal handlers, an interruption would kill it.
            if not await calls[0].read(1):
                raise OSError("it has died while it started")
        except BaseException:
            for _, writer in streams:
                writer.transport.abort()
            raise
        return cls(int(line), calls, report)

    @property
    def is_usable(self) -> bool:
        return not (self._requests.is_closing() or self._replies.at_eof() or self._interruption)

    def send(self, request: bytes, time_limit: float | None) -> None:
        self._requests.write(request)
        self._schedule(time_limit, lambda: self.interrupt(TimeLimitExceeded))

    async def result(self) -> Any:
        """This can be canceled, and called again."""
        reply = await self._read_reply()
        if reply is None or self._interruption:
            # Threads and subprocesses of the call must not run beside the job's next attempt.
            self.retire()
            stack, exit_code = await asyncio.shield(self.ended)
            if reply is None:
                raise self._cause_of_death(stack, exit_code)
        else:
            self._schedule(None, self.kill)
        self.peak_bytes = reply.peak_bytes
        if reply.error is None:
            return reply.value
        self.has_failed = True
        if reply.was_signaled:
            await asyncio.sleep(_SIGNAL_SECONDS)
        error_type, text = reply.error
        raise ChildFailed(text, error_type, reply.was_signaled)

    async def _read_reply(self) -> Reply | None:
        try:
            if self._length is None:
                (self._length,) = LENGTH.unpack(await self._replies.readexactly(LENGTH.size))
            data, self._length = await self._replies.readexactly(self._length), None
        except (EOFError, ConnectionError):
            return None
        reply: Reply = pickle.loads(data)
        return reply

    def _cause_of_death(self, stack: str, exit_code: int | None) -> Exception:
        if exit_code is None:
            return PoolBroken("the process that forks the children was killed")
        cause: BaseException
        if self._interruption:
            cause = self._interruption("the job did not stop, so its process was killed")
        elif exit_code < 0:
            name = signal.strsignal(-exit_code)
            cause = ChildProcessError(f"the job's process got signal {-exit_code} ({name})")
        else:
            cause = ChildProcessError(f"the job's process exited with status {exit_code}")
        error_type, text = describe(cause)
        return ChildFailed(f"{stack}\n{text}".strip(), error_type)

    def interrupt(self, kind: type[BaseException]) -> None:
        if not (self._interruption or self.ended.done()):
            self._interruption = kind
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.Signals[fork_server.INTERRUPTS[kind]])
            self._schedule(GRACE_SECONDS, self.kill)

    def retire(self) -> None:
        """An idle child exits when its socket is closed."""
        if not self._requests.is_closing():
            self._requests.close()
            if not self._interruption:
                self._schedule(GRACE_SECONDS, self.kill)

    def kill(self) -> None:
        self._requests.transport.abort()
        if not self.ended.done():
            kill_group(self._pid)

    def abandon(self) -> None:
        """Kill it, and do not wait for a report."""
        self.kill()
        self._report.transport.abort()

    def _schedule(self, seconds: float | None, action: Callable[[], object]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        is_needed = seconds is not None and not self.ended.done()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(seconds or 0, action) if is_needed else None

    async def _read_report(self, report: asyncio.StreamReader) -> tuple[str, int | None]:
        try:
            stack = (await report.readuntil(END_OF_STACK)).removesuffix(END_OF_STACK)
            return stack.decode(errors="replace").strip(), int(await report.readline())
        except (EOFError, OSError, ValueError, asyncio.LimitOverrunError):
            kill_group(self._pid)
            return "", None
        finally:
            self._schedule(None, self.kill)
            # A process that the child has forked into another group may still have the sockets.
            self._requests.transport.abort()
            self._report.transport.abort()
