"""Keeps the project's log handlers out of the process that holds a worker's claims.

One that blocks, or that uses the ORM on the event loop, would cost the worker its claims.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from esker.client import Error

_RECORDS_MAX = 1000
_FLUSH_SECONDS = 2


@asynccontextmanager
async def forwarded(send: Callable[[dict[str, Any]], Awaitable[object]]) -> AsyncIterator[None]:
    """Pass the fields of each log record to `send` instead. If that fails, print the record."""
    loop, records = asyncio.get_running_loop(), asyncio.Queue[logging.LogRecord](_RECORDS_MAX)

    def enqueue(record: logging.LogRecord) -> None:
        try:
            records.put_nowait(record)
        except asyncio.QueueFull:
            _print(record)

    def divert(_logger: logging.Logger, record: logging.LogRecord) -> None:
        loop.call_soon_threadsafe(enqueue, record)

    async def forward() -> None:
        while True:
            record = await records.get()
            try:
                await send(_fields_of(record))
            except (Error, TimeoutError):
                _print(record)
            records.task_done()

    # Replacing the handlers would miss filters, and the hooks of error trackers.
    handle, forwarding = logging.Logger.handle, asyncio.create_task(forward())
    logging.Logger.handle = divert  # type: ignore[assignment]
    try:
        yield
    finally:
        try:
            await asyncio.sleep(0)
            with suppress(TimeoutError):
                await asyncio.wait_for(records.join(), _FLUSH_SECONDS)
        finally:
            logging.Logger.handle = handle  # type: ignore[method-assign]
            forwarding.cancel()


def _fields_of(record: logging.LogRecord) -> dict[str, Any]:
    """Arguments and exceptions cannot always be pickled, so they become part of the message."""
    message = logging.Formatter().format(record)
    plain = {
        name: each for name, each in vars(record).items() if isinstance(each, str | int | float)
    }
    return plain | {"msg": message, "exc_text": None}


def _print(record: logging.LogRecord) -> None:
    if logging.lastResort and record.levelno >= logging.lastResort.level:
        logging.lastResort.handle(record)
