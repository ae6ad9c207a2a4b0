"""The ticker ticks once per interval, and once more when the loop was late."""

from __future__ import annotations

import asyncio

from esker.raft.driver.ticker import Ticker

INTERVAL = 3600.0


async def test_late_loop_catches_up_by_one_tick() -> None:
    counts: list[int] = []
    ticker = Ticker(INTERVAL, counts.append)
    ticker.start()
    now = asyncio.get_running_loop().time()
    for due in (now, now - INTERVAL / 2, now - 100 * INTERVAL, now):
        ticker._handle.cancel()
        ticker._due = due
        ticker._fire()
    assert counts == [1, 1, 2, 1]
    # After a short delay the ticks keep their times. After a long one they get new times.
    assert abs(ticker._due - now - INTERVAL) < INTERVAL / 10
    ticker.stop()
    ticker.stop()


async def test_ticks_come_by_themselves_until_stopped() -> None:
    ticked = asyncio.Event()
    ticker = Ticker(0.001, lambda count: ticked.set())
    ticker.start()
    await ticked.wait()
    ticker.stop()
    ticked.clear()
    assert ticker._handle.cancelled()
