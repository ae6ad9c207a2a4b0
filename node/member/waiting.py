"""Makes a member's wait for its cluster visible: in its log, and on its client port."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from esker.node.config.settings import NodeConfig
from esker.node.identity.advice import CONVERSION, COPY, Advice
from esker.node.net.tls import client_listener
from esker.node.runtime.memory import MemoryBudget
from esker.node.runtime.scheduler import Scheduler
from esker.node.server.connections import Connections
from esker.node.server.http.pages import while_waiting
from esker.node.server.server import HttpServer, connections_max
from esker.node.server.site import Site

log = logging.getLogger("esker.member")

PORT_SECONDS = 1.5
"""An ordinary start waits less than this, so a script can still take an open port for readiness."""
ADVICE_SECONDS = 4.0
"""A routine wait ends within this time, even if a leader has to be elected first."""
REMINDER_SECONDS = 60.0


OpenPort = Callable[[NodeConfig, Callable[[], Advice], Callable[[], bool]], Awaitable[HttpServer]]


async def open_waiting_port(
    config: NodeConfig, advice: Callable[[], Advice], holds: Callable[[], bool]
) -> HttpServer:
    """Listen on the client and metrics URLs with a site that has no path to any RPC, because the
    member does not know the users yet. At the connection limit, the oldest client has to leave.
    """
    loop = asyncio.get_running_loop()
    budget = MemoryBudget(config.client_memory_bytes, loop.call_soon, loop.time)
    connections = Connections(connections_max(), budget, loop.time(), lambda: True)
    shared = (
        connections,
        Scheduler(loop.call_soon, loop.time),
        partial(while_waiting, config, advice),
    )
    server = HttpServer(Site(*shared, holds=holds), Site(*shared))
    tls = client_listener(config, ("http/1.1", "h2"))
    await server.start(config.client_urls, tls)
    await server.start(config.listen_metrics_urls, tls, metrics_only=True)
    return server


class Waiting:
    """One wait, from the first `report` to `end`. It may be for several things in turn.

    In a switch from etcd, the port opens at once, and holds gRPC connections until the member
    serves or has logged advice. Usually no other member serves either, and a client that is turned
    away backs off: Kubernetes' API server would try after 1, 2.6, 5.2, 9.3 and 16 s.

    - `_since`: when it began, or None.
    - `_advice_at`: when to log `_advice`. `_salvaged`: what followed its text the last time.
    """

    def __init__(
        self,
        config: NodeConfig,
        open_port: OpenPort,
        observe: Callable[[Advice], None] = lambda _: None,
    ) -> None:
        self._observe = observe
        self._config = config
        self._open_port = open_port
        self._now = asyncio.get_running_loop().time
        self._since: float | None = None
        self._advice, self._salvaged = Advice(""), ""
        self._advice_at = 0.0
        self._is_switching = self._has_advised = False
        self._port: HttpServer | None = None

    async def report(self, advice: Advice, salvage: Callable[[], str] = str) -> None:
        """Say that the member is still waiting. Call this repeatedly.

        `salvage()` continues the advice, and may block. Raises OSError if a client URL is in use.
        """
        now = self._now()
        if self._since is None or advice.state != self._advice.state or not advice.text:
            self._advice_at, self._salvaged = now + ADVICE_SECONDS, ""
            self._has_advised = False
        self._is_switching |= advice == CONVERSION
        self._advice = advice
        self._observe(advice)
        if self._since is None:
            self._since = now
        if self._port is None and (self._is_switching or now >= self._since + PORT_SECONDS):
            self._port = await self._open_port(self._config, self._published, self._holds)
        if advice.text and now >= self._advice_at:
            self._advice_at = now + REMINDER_SECONDS
            self._has_advised = True
            if self._port is not None and advice != COPY:  # A long copy is no fault.
                self._port.hand_over(self._port)  # That turns the held connections away.
            self._salvaged = await asyncio.to_thread(salvage)
            log.warning(f"{advice.reason}. {advice.for_log}{self._salvaged}")

    def _holds(self) -> bool:
        return self._is_switching and not self._has_advised

    def _published(self) -> Advice:
        return self._advice._replace(text=self._advice.text + self._salvaged)

    async def end(self, successor: HttpServer | None = None) -> None:
        """Release the client URLs, and any held connections to `successor`. Does nothing unless the
        member is waiting.
        """
        port, self._port, self._since = self._port, None, None
        if port is not None:
            if successor is not None:
                port.hand_over(successor)
            await port.stop(0.0)
            await asyncio.sleep(0)  # A listener releases its address in the next loop iteration.
