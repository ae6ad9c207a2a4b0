"""Awaiting a callback with wait_for_result."""

from __future__ import annotations

import asyncio
from typing import Any

from esker.node.runtime.callbacks import wait_for_result


async def test_result_after_cancellation_is_ignored() -> None:
    """The driver cancels it on stop; the backend's report may still come."""
    reports: list[Any] = []
    waiting = asyncio.create_task(wait_for_result(reports.append))
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    reports[0](None)
    assert waiting.cancelled()
