"""Turns a method of an asyncio class into one of its blocking twin, with the same signature."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
)
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from esker.client.errors import LeaseNotFound
from esker.client.keys import fence
from esker.client.runtime.background import BlockFailed, Runner

P = ParamSpec("P")
Inner = TypeVar("Inner")
Inner_co = TypeVar("Inner_co", covariant=True)
Result = TypeVar("Result")
Wrapper = TypeVar("Wrapper")


class Twin(Generic[Inner_co]):
    def __init__(self, runner: Runner, inner: Inner_co) -> None:
        self._runner, self._inner = runner, inner

    def original(self) -> Inner_co:
        """Return the asyncio object. Only a client may be used outside the background loop."""
        return self._inner


def calling(
    method: Callable[Concatenate[Inner, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Twin[Inner], P], Result]:
    """For a coroutine, which runs on the background loop."""

    @wraps(method)
    def twin(self: Twin[Inner], /, *args: P.args, **kwargs: P.kwargs) -> Result:
        return self._runner.run(lambda: method(self._inner, *args, **kwargs))

    return twin


def wrapping(
    method: Callable[Concatenate[Inner, P], Result], wrap: Callable[[Runner, Result], Wrapper]
) -> Callable[Concatenate[Twin[Inner], P], Wrapper]:
    """For a plain method whose result needs a twin."""

    @wraps(method)
    def twin(self: Twin[Inner], /, *args: P.args, **kwargs: P.kwargs) -> Wrapper:
        return wrap(self._runner, method(self._inner, *args, **kwargs))

    return twin


def passing(
    method: Callable[Concatenate[Inner, P], Result],
) -> Callable[Concatenate[Twin[Inner], P], Result]:
    """For a plain method that any thread may call."""
    return wrapping(method, lambda _runner, result: result)


def holding(
    method: Callable[Concatenate[Inner, P], AbstractAsyncContextManager[Result]],
    wrap: Callable[[Runner, Result], Wrapper],
) -> Callable[Concatenate[Twin[Inner], P], AbstractContextManager[Wrapper]]:
    """For a method that opens an `async with` block."""

    @wraps(method)
    @contextmanager
    def twin(self: Twin[Inner], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Wrapper]:
        with entered(self._runner, method(self._inner, *args, **kwargs)) as value:
            yield wrap(self._runner, value)

    return twin


@contextmanager
def entered(runner: Runner, manager: AbstractAsyncContextManager[Result]) -> Iterator[Result]:
    """Keep an `async with` block open in an errand, and end it as the `with` block ends.

    The fences that it has set up are in the errand's context, so the caller's joins them.
    """
    values: list[tuple[Result, fence.Blocks]] = []
    failure: Exception | None = None
    leave = asyncio.Event()
    holder = runner.errand()

    async def hold() -> None:
        async with manager as value:
            values.append((value, fence.current()))
            holder.doorbell.ring()
            await leave.wait()
            if failure is not None:
                # If the block's own lease was not found, this becomes LeaseLost.
                if isinstance(failure, LeaseNotFound):
                    raise failure
                raise BlockFailed from failure

    try:
        try:
            holder.start(hold)
            holder.wait(until=lambda: values)
            if not values:
                holder.result()  # This raises the reason.
            value, blocks = values[0]
            with fence.joined(blocks):
                yield value
        except Exception as error:
            failure = error
            if not values:
                raise
        if holder.is_alive:
            holder.home.call_soon(leave.set)
            holder.join()
        if failure is not None and not (holder.is_alive and isinstance(failure, LeaseNotFound)):
            raise failure
        if holder.is_alive and holder.is_done:
            holder.result()
    finally:
        if holder.is_alive:  # After Ctrl-C, for example, it is still running.
            holder.cancel()
            holder.join()
