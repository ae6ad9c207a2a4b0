"""A writer and a watcher that run beside a scenario, and the report of what they saw.

The writer sends numbered writes one after the other, and never repeats one. In the end, each
acknowledged write must still be stored, and the watcher must have seen it once, and in order.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import ssl
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import aiohttp
import yaml

import esker
import esker.client
from tests.kubeadm.cluster import WAIT_SECONDS, Kubeadm
from tests.waiting import wait_until

REPORT = ["| scenario | writes | failed | longest pause | lists | done in |", "| --- " * 6 + "|"]
"""A table with a row for each load. "lists" counts how often the watcher had to list again."""
PAUSE_SECONDS = 0.05
TIMEOUT_SECONDS = 5.0


class Load:
    """Runs during a `with` block, in a thread. Subclasses talk to one kind of server.

    - `acknowledged`: the Unix time of each successful write, by number.
    - `events`, `listed`: the numbers that the watcher has received as events, and in later lists.
    - `may_be_lost(number)`: whether the scenario gives that write up.
    """

    def __init__(self, scenario: str) -> None:
        self.acknowledged: dict[int, float] = {}
        self.events: list[int] = []
        self.listed: set[int] = set()
        self.lists = self.failed = 0
        self.may_be_lost: Callable[[int], bool] = lambda number: False
        self.prefix = f"load-{uuid.uuid4().hex[:8]}-"
        self._scenario = scenario
        self._duration = ""
        self._is_writing = True
        self._stored: set[int] = set()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._main, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self.wait_for_writes()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if kind is None:
                self.wait_for_writes()
        finally:
            self._is_writing = False
        if kind is None:
            self._thread.join(WAIT_SECONDS)
            self._verify()

    def wait_for_writes(self) -> None:
        """Wait until a few more writes have been acknowledged and watched."""
        first = max(self.acknowledged.copy(), default=0)

        def has_progressed() -> bool:
            assert self._error is None, repr(self._error)
            return bool(self.events) and self.events[-1] >= first + 10

        wait_until("writes succeed", has_progressed, WAIT_SECONDS)

    def time(self, *steps: Callable[[], object]) -> None:
        """Call each step, and report how long the scenario took to finish."""
        start = time.monotonic()
        for step in steps:
            step()
        self._duration = f"{time.monotonic() - start:.0f} s"

    def _verify(self) -> None:
        assert self._error is None and not self._thread.is_alive(), repr(self._error)
        times = list(self.acknowledged.values())
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        cells = (
            self._scenario,
            len(times),
            self.failed,
            f"{pause:.1f} s",
            self.lists,
            self._duration,
        )
        REPORT.append(f"| {' | '.join(map(str, cells))} |")
        kept = {number for number in self.acknowledged if not self.may_be_lost(number)}
        assert kept - self._stored == set(), "acknowledged writes are missing"
        assert kept - {*self.events, *self.listed} == set(), "the watcher has missed writes"
        assert self.events == sorted(set(self.events)), "events are repeated or out of order"

    def _main(self) -> None:
        try:
            asyncio.run(self.run())
        except BaseException as error:
            self._error = error

    async def run(self) -> None:
        """Connect, and call `drive`."""
        raise NotImplementedError

    async def drive(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            _, revision = await self.list()
            watcher = tasks.create_task(self._keep_watching(revision))
            for number in itertools.takewhile(lambda _: self._is_writing, itertools.count(1)):
                if await self.write(number):
                    self.acknowledged[number] = time.time()
                else:
                    self.failed += 1
                await asyncio.sleep(PAUSE_SECONDS)
            self._stored, _ = await self.list()
            while max(self._stored) not in (*self.events[-1:], *self.listed):  # noqa: ASYNC110
                await asyncio.sleep(PAUSE_SECONDS)
            watcher.cancel()

    async def _keep_watching(self, revision: int) -> None:
        while True:
            await self.watch(revision)
            numbers, revision = await self.list()
            self.listed |= numbers
            self.lists += 1

    async def write(self, number: int) -> bool:
        """Return whether the write was acknowledged."""
        raise NotImplementedError

    async def list(self) -> tuple[set[int], int]:
        """Return the stored numbers and the revision, after any number of attempts."""
        raise NotImplementedError

    async def watch(self, revision: int) -> None:
        """Add the events after `revision`. Return only if they are no longer available."""
        raise NotImplementedError

    def number_of(self, name: str) -> int:
        return int(name.removeprefix(self.prefix))


class Keys(Load):
    """Puts keys into esker. `settings` are those of `esker.connect`."""

    def __init__(self, scenario: str, **settings: Any) -> None:
        super().__init__(scenario)
        self._settings = settings

    async def run(self) -> None:
        patient = {"retry_timeout": None, "fail_fast": False, "timeout": TIMEOUT_SECONDS}
        async with esker.connect(**self._settings, **patient) as self._client:
            await self.drive()

    async def write(self, number: int) -> bool:
        try:
            await self._client.with_options(retry_timeout=0).put(f"{self.prefix}{number}", "x")
        except (esker.client.Unavailable, esker.client.OutcomeUnknown):
            return False
        return True

    async def list(self) -> tuple[set[int], int]:
        pairs = self._client.range(self.prefix, prefix=True)
        return {self.number_of(pair.key.decode()) async for pair in pairs}, pairs.revision

    async def watch(self, revision: int) -> None:
        with suppress(esker.client.Compacted):
            watch = self._client.watch(self.prefix, prefix=True, start_revision=revision + 1)
            async with watch:
                async for event in watch:
                    self.events.append(self.number_of(event.kv.key.decode()))


class ConfigMaps(Load):
    """Creates ConfigMaps. After a failure it tries the next API server, like a load balancer."""

    _FAILURES = aiohttp.ClientError, TimeoutError

    def __init__(self, scenario: str, kubeadm: Kubeadm) -> None:
        super().__init__(scenario)
        path = "/api/v1/namespaces/default/configmaps"
        self._urls = [f"https://{node.address}:6443{path}" for node in kubeadm.nodes]
        self._context = _admin_context(kubeadm.directory)
        self._selector = {"labelSelector": f"load={self.prefix}all"}

    async def run(self) -> None:
        connector = aiohttp.TCPConnector(ssl=self._context)
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as self._session:
            await self.drive()
        # A TLS connection is closed only once the server responds, or after a timeout.
        await asyncio.sleep(asyncio.constants.SSL_SHUTDOWN_TIMEOUT + 1)

    async def write(self, number: int) -> bool:
        labels = {"load": f"{self.prefix}all"}
        body = {"metadata": {"name": f"{self.prefix}{number}", "labels": labels}}
        with suppress(*self._FAILURES):
            async with self._session.post(self._urls[0], json=body) as response:
                if response.status == 201:
                    return True
        self._urls.append(self._urls.pop(0))
        return False

    async def list(self) -> tuple[set[int], int]:
        while True:
            with suppress(*self._FAILURES):
                request = self._session.get(self._urls[0], params=self._selector)
                async with request as response:
                    response.raise_for_status()
                    body = await response.json()
                numbers = {self.number_of(item["metadata"]["name"]) for item in body["items"]}
                return numbers, int(body["metadata"]["resourceVersion"])
            await asyncio.sleep(PAUSE_SECONDS)

    async def watch(self, revision: int) -> None:
        timeout = aiohttp.ClientTimeout(sock_connect=TIMEOUT_SECONDS, sock_read=TIMEOUT_SECONDS)
        while True:
            query = self._selector | {"watch": "true", "resourceVersion": str(revision)}
            with suppress(*self._FAILURES):
                async with self._session.get(self._urls[0], params=query, timeout=timeout) as reply:
                    reply.raise_for_status()
                    async for line in reply.content:
                        event = json.loads(line)
                        if event["type"] == "ERROR" and event["object"]["code"] == 410:
                            return
                        if event["type"] != "ERROR":
                            revision = int(event["object"]["metadata"]["resourceVersion"])
                            self.events.append(self.number_of(event["object"]["metadata"]["name"]))
            await asyncio.sleep(PAUSE_SECONDS)


def _admin_context(directory: Path) -> ssl.SSLContext:
    settings = yaml.safe_load((directory / "kubeconfig").read_text())
    user, cluster = settings["users"][0]["user"], settings["clusters"][0]["cluster"]
    pair = directory / "admin.pem"
    parts = user["client-certificate-data"], user["client-key-data"]
    pair.write_bytes(b"".join(map(base64.b64decode, parts)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(
        cadata=base64.b64decode(cluster["certificate-authority-data"]).decode()
    )
    context.load_cert_chain(pair)
    return context
