"""The write load of `eskerctl check`: one thread and one connection per client."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from itertools import cycle, islice
from statistics import pstdev
from typing import Any, NamedTuple

from esker.ctl.client import CallError, Client, Session, Unreachable

RECONNECT_SECONDS = 0.05


class Plan(NamedTuple):
    """The puts to send. `send_times` are in seconds from the start, and no put starts later than
    `limit_seconds`.
    """

    bodies: Iterator[Mapping[str, Any]]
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
        """Whether this process used up the one core that Python's threads share."""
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


def put_all(client: Client, plan: Plan, advance: Callable[[], None]) -> Measured:
    """Send the planned puts, spread over all endpoints. `advance` is called after each put."""
    endpoints = islice(cycle(client.settings.endpoints), plan.clients)
    sessions = [Session(client, endpoint) for endpoint in endpoints]
    run, cpu_before = _Run(plan, advance), time.process_time()
    with ThreadPoolExecutor(plan.clients) as pool:
        try:
            list(pool.map(run.write, sessions))
        finally:
            run.stopped.set()  # On Ctrl-C, the pool would otherwise wait for the whole plan.
    run.measured.duration = time.monotonic() - run.start
    run.measured.cpu_seconds = time.process_time() - cpu_before
    return run.measured


class _Run:
    """The state that the writer threads share."""

    def __init__(self, plan: Plan, advance: Callable[[], None]) -> None:
        self.measured = Measured()
        self.stopped = threading.Event()
        self.start = time.monotonic()
        self._limit_seconds = plan.limit_seconds
        self._puts = zip(plan.send_times, plan.bodies, strict=False)
        self._advance = advance
        self._lock = threading.Lock()

    def write(self, session: Session) -> None:
        with closing(session):
            while put := self._next_put():
                send_time, body = put
                if self.stopped.wait(self.start + send_time - time.monotonic()):
                    return
                self._send(session, body)

    def _next_put(self) -> tuple[float, Mapping[str, Any]] | None:
        with self._lock:
            put = next(self._puts, None)
            if put and time.monotonic() - self.start > self._limit_seconds:
                self.measured.errors["time limit reached before all puts were sent"] = 1
                return None
            return put

    def _send(self, session: Session, body: Mapping[str, Any]) -> None:
        began = time.monotonic()
        try:
            session.call("kv/put", body)
        except CallError as error:
            with self._lock:
                self.measured.errors[error.message] += 1
            if isinstance(error, Unreachable):
                self.stopped.wait(RECONNECT_SECONDS)
        else:
            self.measured.latencies.append(time.monotonic() - began)
        with self._lock:
            self._advance()
