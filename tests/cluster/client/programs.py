"""What the programs in the tests of `esker.client` share, in this process or in their own."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable

from esker.client import Client
from tests.scripts import script
from tests.waiting import until

PATIENCE = {"timeout": 30, "retry_timeout": 60}


async def forever() -> None:
    await asyncio.Event().wait()


async def until_queued(kv: Client, name: str, number: int) -> None:
    async def is_queued() -> bool:
        return await kv.count(f"{name}/", prefix=True) == number

    await until(is_queued, pause=0.01)


def run_program(program: Callable[..., None], *arguments: object) -> list[str]:
    """Return the lines that a program prints. It must print nothing to stderr."""
    command = [sys.executable, "-W", "error::ResourceWarning", "-W", "ignore:This process", "-u"]
    done = subprocess.run(
        [*command, "-c", script(program, *arguments)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()
