"""Makes the blocking faults of `esker.testing` usable in async tests, by running them in a thread.

A blocked event loop would be a fault of its own: the leases of the code under test would expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
Result = TypeVar("Result")


def in_thread(call: Callable[P, Result]) -> Callable[P, Coroutine[Any, Any, Result]]:
    """A canceled call still waits for its thread, which would otherwise disturb the next test."""

    async def run(*arguments: P.args, **keywords: P.kwargs) -> Result:
        work = asyncio.ensure_future(asyncio.to_thread(call, *arguments, **keywords))
        try:
            return await asyncio.shield(work)
        finally:
            await asyncio.wait([work])

    return run


class Fault:
    """A fault that lasts for a `with` or an `async with` block."""

    def __init__(self, *, begin: Callable[[], object], end: Callable[[], None]) -> None:
        self._begin, self._end = begin, end

    def __enter__(self) -> None:
        try:
            self._begin()
        except BaseException:
            self._end()
            raise

    def __exit__(self, *_: object) -> None:
        self._end()

    async def __aenter__(self) -> None:
        try:
            await in_thread(self._begin)()
        except BaseException:
            self._end()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._end()  # It only sends a signal, or deletes a file.
