"""The write load of `eskerctl check`: one task and one connection per client."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from statistics import pstdev
from typing import NamedTuple

from esker.client import AuthNotEnabled, Client, Error, Rejected, Settings, rpcs
from esker.client.settings import parse_endpoints
from esker.ctl.options import error_text
from esker.protocol.messages import AuthenticateRequest, PutRequest

RECONNECT_SECONDS = 0.05


class Plan(NamedTuple):
    """The puts to send. `send_times` are in seconds from the start, and no put starts later than
    `limit_seconds`.
    """

    requests: Iterator[PutRequest]
    send_times: Iterator[float]
    clients: int
    limit_seconds: float


@dataclass
class Measured:
    """The latency of each successful put, the errors, and the run's duration in seconds.
    `cpu_seconds` is the CPU time that this process used during the run.
    """

    latencies: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    duration: float = 0.0
    cpu_seconds: float = 0.0

    @property
    def client_bound(self) -> bool:
        """Whether this process used up the one core that it can use."""
        return self.cpu_seconds > 0.9 * self.duration

    @property
    def rate(self) -> float:
        return len(self.latencies) / self.duration

    @property
    def slowest(self) -> float:
        return max(self.latencies, default=0.0)

    @property
    def deviation(self) -> float:
        return pstdev(self.latencies) if self.latencies else 0.0


async def put_all(settings: Settings, plan: Plan, advance: Callable[[], None]) -> Measured:
    """Send the planned puts, spread over all endpoints and without retries.

    `advance` is called after each put. Raises Error if logging in fails.
    """
    measured, puts = Measured(), zip(plan.send_times, plan.requests, strict=False)

    async def write(client: Client) -> None:
        for send_time, request in puts:
            if time.monotonic() - start > plan.limit_seconds:
                measured.errors["time limit reached before all puts were sent"] = 1
                return
            await asyncio.sleep(start + send_time - time.monotonic())
            await _put(client, request, measured)
            advance()

    members = [await _logged_in(settings, each) for each in parse_endpoints(settings.endpoints)]
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(Client(member))
            for member in islice(cycle(members), plan.clients)
        ]
        start, cpu_before = time.monotonic(), time.process_time()
        await asyncio.gather(*map(write, clients))
        measured.duration = time.monotonic() - start
        measured.cpu_seconds = time.process_time() - cpu_before
    return measured


async def _logged_in(settings: Settings, endpoint: str) -> Settings:
    """Return the settings for one endpoint, with a token that all its clients share. A thousand
    logins would take the member minutes.
    """
    token = settings.token
    if settings.user:
        async with Client(settings).at(endpoint) as client:
            with suppress(AuthNotEnabled):
                login = AuthenticateRequest(settings.user, settings.password)
                token = (await client.call(rpcs.AUTHENTICATE, login)).token
    return replace(settings, endpoints=[endpoint], user="", token=token, retry_timeout=0)


async def _put(client: Client, request: PutRequest, measured: Measured) -> None:
    began = time.monotonic()
    try:
        await client.call(rpcs.PUT, request)
    except Error as error:
        measured.errors[error_text(error)] += 1
        if not isinstance(error, Rejected):
            await asyncio.sleep(RECONNECT_SECONDS)
    else:
        measured.latencies.append(time.monotonic() - began)
