"""Child processes, on both event loops."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any

import pytest
import uvloop

from esker.node.runtime.children import Exit, run_child

pytestmark = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
MEGABYTE = bytes(1 << 20)


def run(new_loop: Callable[[], Any], work: Any) -> Any:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(work)


def test_no_full_pipe_blocks_the_others(new_loop: Any) -> None:
    command = "sh", "-c", "head -c 1000000 /dev/zero >&2; echo the end >&2; cat"
    ended = run(new_loop, run_child(command, stdin=MEGABYTE))
    assert (ended.status, ended.stdout) == (0, MEGABYTE)
    assert ended.reason.endswith("the end") and len(ended.reason) == 500


def test_a_child_may_exit_without_reading(new_loop: Any) -> None:
    ended = run(new_loop, run_child(("sh", "-c", "exit 7"), stdin=MEGABYTE))
    assert (ended, ended.reason) == (Exit(7, b"", ""), "exit status 7")


def test_canceling_kills_the_child(new_loop: Any) -> None:
    async def cancel() -> int:
        printed: asyncio.Queue[bytes] = asyncio.Queue()
        command = "sh", "-c", "echo $$; exec sleep 600"
        task = asyncio.create_task(run_child(command, on_output=printed.put_nowait))
        pid = int(await printed.get())
        task.cancel()
        await asyncio.wait([task])
        return pid

    with pytest.raises(ProcessLookupError):
        os.kill(run(new_loop, cancel()), 0)
