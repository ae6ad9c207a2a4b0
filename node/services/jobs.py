"""Runs the web console's undo, space recovery and queues, which are eskerctl's, in a child process.

The child is an ordinary client. It connects to a socket in a private directory, where it counts as
the caller, so permissions, quotas and the limits on clients apply to all that it does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import msgspec

from esker.node.activity.call_log import Call
from esker.node.apply.requests import Caller
from esker.node.runtime import interpreter
from esker.node.runtime.children import run_child
from esker.protocol.console_messages import JobRequest, JobResponse
from esker.protocol.errors import InvalidArgument, TooManyRequests
from esker.protocol.status import HTTP_STATUS, INTERNAL, RequestFailed

if TYPE_CHECKING:  # A member must not load the client, but import-linter has to see this.
    import esker.ctl.ui.jobs  # noqa: F401

COMMAND = interpreter.command("esker.ctl.ui.jobs")
JOBS_MAX = 2


class JobService:
    """`accept(user, peer)` returns the protocol for a connection that counts as that client's."""

    def __init__(
        self,
        accept: Callable[[str, str], asyncio.Protocol],
        current_call: Callable[[], Call | None],
    ) -> None:
        self._accept = accept
        self._current_call = current_call
        self._running = asyncio.Semaphore(JOBS_MAX)

    async def run(self, request: JobRequest, caller: Caller) -> JobResponse:
        """Raises InvalidArgument, TooManyRequests, or RequestFailed with the job's error."""
        if not request.job:
            raise InvalidArgument("name a job")
        if self._running.locked():
            raise TooManyRequests
        user, peer = "", ""
        if call := self._current_call():  # Without authentication, this has a certificate's name.
            user, peer = call.user, call.account.peer
        accept = partial(self._accept, caller.user if caller else user, peer)
        listen = asyncio.get_running_loop().create_unix_server
        try:
            with TemporaryDirectory(prefix="esker-") as folder:
                async with self._running:
                    with closing(await listen(accept, f"{folder}/s")):
                        command = (*COMMAND, f"unix://{folder}/s")
                        ended = await run_child(command, stdin=msgspec.msgpack.encode(request))
        except OSError as error:
            advice = "the member needs a TMPDIR that is writable and has a short path"
            raise RequestFailed(
                INTERNAL, f"esker: cannot start the job: {error}; {advice}"
            ) from error
        if ended.status - 100 in HTTP_STATUS:
            raise RequestFailed(ended.status - 100, ended.stdout.decode())
        if ended.status:
            raise RequestFailed(INTERNAL, f"esker: the job failed: {ended.reason}")
        return JobResponse(ended.stdout)
