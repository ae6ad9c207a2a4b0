"""Runs work that takes seconds of CPU time in a child process.

In a thread, pure Python would compete with the event loop, and so with Raft, for the GIL.
"""

from __future__ import annotations

import asyncio
from asyncio.subprocess import PIPE
from collections.abc import Callable, Sequence
from typing import NamedTuple

from esker.node.runtime.interpreter import environment

_READ_BYTES = 1 << 16
_REASON_MAX = 500


class Exit(NamedTuple):
    status: int
    stdout: bytes
    stderr: str

    @property
    def reason(self) -> str:
        """The end of its stderr, or its status if it wrote nothing."""
        return self.stderr[-_REASON_MAX:] or f"exit status {self.status}"


async def run_child(
    command: Sequence[str],
    *,
    stdin: bytes = b"",
    on_output: Callable[[bytes], None] = lambda chunk: None,
) -> Exit:
    """Run `command` to its end, or kill it if the task is canceled. `on_output` gets each chunk of
    stdout as it arrives. Raises OSError if the child cannot be started.
    """
    process = await asyncio.create_subprocess_exec(
        *command, env=environment(), stdin=PIPE, stdout=PIPE, stderr=PIPE
    )
    assert process.stdin and process.stdout and process.stderr
    try:
        if not process.stdin.is_closing():  # uvloop raises if the child has already exited.
            process.stdin.write(stdin)
        process.stdin.close()
        stdout, stderr = await asyncio.gather(
            _read_all(process.stdout, on_output), process.stderr.read()
        )
        status = await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return Exit(status, stdout, stderr.decode(errors="replace").strip())


async def _read_all(stream: asyncio.StreamReader, on_chunk: Callable[[bytes], None]) -> bytes:
    chunks = []
    while chunk := await stream.read(_READ_BYTES):
        on_chunk(chunk)
        chunks.append(chunk)
    return b"".join(chunks)
