"""Lets work wind down before SIGTERM or SIGHUP ends a program that does not handle them itself.

The program then ends with SystemExit, so that its `finally` blocks run, as they do after Ctrl-C.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from esker.client.runtime.forks import PerProcess

_SIGNALS = [getattr(signal, name) for name in ("SIGTERM", "SIGHUP") if hasattr(signal, name)]


class _Block(NamedTuple):
    stop: Callable[[], object]
    is_main: bool
    left: threading.Event


class _Termination:
    """The blocks that a process is in."""

    def __init__(self) -> None:
        self.blocks: list[_Block] = []
        self.handlers: dict[int, object] = {}
        self.is_requested = False

    def request(self) -> None:
        self.is_requested = True
        for block in list(self.blocks):
            block.stop()

    def end(self) -> None:
        """Call this in the main thread, once that has left its last block."""
        if self.is_requested:
            for block in list(self.blocks):
                block.left.wait()
        for number, handler in self.handlers.items():
            if signal.getsignal(number) is handler:
                signal.signal(number, signal.SIG_DFL)
        if self.is_requested:
            self.is_requested = False
            with suppress(RuntimeError):  # Otherwise asyncio would log the exit of a task.
                if task := asyncio.current_task():
                    task.add_done_callback(lambda done: done.cancelled() or done.exception())
            raise SystemExit


_termination = PerProcess(_Termination)
_handlers: dict[int, object] = {}
_forking = threading.local()


def handle_here(number: int, call: Callable[[], object]) -> object:
    """Handle a signal in this process, and return the handler. A forked child gets the default."""

    def handler(*_: object) -> None:
        call()

    _handlers[number] = handler
    signal.signal(number, handler)
    return handler


def _before_fork() -> None:
    """Python would drop a signal that reaches the child before its handler has been reset."""
    ours = {number for number, each in _handlers.items() if signal.getsignal(number) is each}
    _forking.ours, _forking.mask = ours, signal.pthread_sigmask(signal.SIG_BLOCK, ours)


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _in_child() -> None:
    for number in _forking.ours:
        signal.signal(number, signal.SIG_DFL)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)


async def until_threads_have_stopped() -> None:
    """Call this before a block ends on a loop, which would otherwise freeze while they stop."""
    state = _termination.get()
    if state.is_requested and threading.current_thread() is threading.main_thread():
        for block in list(state.blocks):
            if not block.is_main:
                await asyncio.to_thread(block.left.wait)


@contextmanager
def stopping_on_signals(stop: Callable[[], object]) -> Iterator[None]:
    """The signals call `stop`. The main thread raises SystemExit once all such blocks have ended.

    This does nothing if the program has a handler, or while the main thread is in no such block.
    """
    state, is_main = _termination.get(), threading.current_thread() is threading.main_thread()
    state.blocks.append(block := _Block(stop, is_main, threading.Event()))
    for number in _SIGNALS:
        if is_main and signal.getsignal(number) == signal.SIG_DFL:
            state.handlers[number] = handle_here(number, state.request)
    try:
        if state.is_requested:
            stop()
        yield
    finally:
        state.blocks.remove(block)
        block.left.set()
        if is_main and not any(each.is_main for each in state.blocks):
            state.end()
