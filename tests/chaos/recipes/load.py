"""Runs replicas, kills and freezes them, revokes their leases, and compacts behind them."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from tests.chaos.history import History
from tests.chaos.links import STRANGER, Links
from tests.chaos.load import Addresses, Load, Watcher, Worker, Writer
from tests.chaos.recipes.checks import CONSTANT, NAMESPACE
from tests.chaos.recipes.replica import ENDING_SECONDS, TTL
from tests.cluster.client import NO_RESPONSE, ApiError, Client
from tests.cluster.harness import ROOT

RESET_SHARE = 0.02
"""The share of responses that are lost with their connection. A member's fault rarely comes between
a write and its response, and a run without this passes even if `update` has no receipts.
"""


class Supervisor(Worker):
    """Runs one replica after another. Unless `is_spared`, each is frozen once, and then killed."""

    def __init__(self, *arguments: Any, home: str, root: Path, is_spared: bool) -> None:
        super().__init__(*arguments)
        self._home, self._root, self._is_spared = home, root, is_spared
        self._lives = itertools.count()

    def turn(self) -> None:
        name = f"{self.name}.{next(self._lives)}"
        urls = [self._home, *self.addresses.shuffled(self.chance)]
        command = [sys.executable, "-m", "tests.chaos.recipes.replica", name, *urls]
        notes, log = self._root / f"{name}.jsonl", self._root / f"{name}.log"
        with notes.open("ab") as output, log.open("ab") as errors:
            process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=output, stderr=errors
            )
        with process:
            try:
                self._disturb(process)
            finally:
                process.kill()
        lines = notes.read_text().split("\n")[:-1]  # A kill can cut the last one.
        self.history.notes += map(json.loads, lines)
        assert process.returncode in (0, -signal.SIGKILL), f"{name}: {log.read_text()[-6000:]}"

    def _disturb(self, process: subprocess.Popen[bytes]) -> None:
        if not self.over.wait(None if self._is_spared else self.chance.uniform(3, 8)):
            process.send_signal(signal.SIGSTOP)
            self.history.notes.append(["event", "replicas frozen"])
            self.over.wait(self.chance.uniform(0.5, 2) * TTL)
            process.send_signal(signal.SIGCONT)
        if self.over.wait(self.chance.uniform(2, 6)):
            process.communicate(timeout=ENDING_SECONDS + 10)
        else:
            self.history.notes.append(["event", "replicas killed"])


class Operator(Worker):
    """Compacts, and revokes leases. A holder whose lease expires has stopped by itself, but one
    whose lease is revoked keeps writing, so that only the fence stops it.
    """

    def __init__(self, *arguments: Any, load: Load) -> None:
        super().__init__(*arguments)
        self._load = load

    def turn(self) -> None:
        with suppress(ApiError, *NO_RESPONSE):
            self.client().compact(self._load.watched_revision())
            self.history.notes.append(["event", "compactions"])
        area = self.chance.choice([*[b"jobs/lock:", b"permits/"] * 4, b"leader/", b".esker/"])
        with suppress(ApiError, *NO_RESPONSE):
            if pairs := self.client().prefix(NAMESPACE + area).kvs:
                oldest = min(pairs, key=lambda pair: pair.create_revision)
                self.client().call("lease/revoke", {"ID": oldest.lease})
                self.history.notes.append(["event", "leases revoked"])
        self.move()
        self.over.wait(0.3)


class RecipeLoad(Load):
    """A replica per member, a watcher that records the timeline, and a writer that times the
    recovery. The replicas' notes and logs are files under `root`.
    """

    def __init__(self, addresses: Addresses, history: History, *, seed: int, root: Path) -> None:
        self.history, self.addresses = history, addresses
        self._exits = ExitStack()
        self._links = self._exits.enter_context(closing(Links(dict, seed)))
        relays = Addresses(
            {each: self._links.add(each, url) for each, url in addresses.urls.items()}
        )
        self._links.lose([(each, STRANGER) for each in relays.urls], 0, RESET_SHARE)

        def create(kind: type[Worker], name: str, to: Addresses = addresses, **options: Any) -> Any:
            return kind(name, f"{seed} {name}", to, history, **options)

        self.watchers = [create(Watcher, "watch", home="n1", start=2)]
        self._supervisors = [
            create(Supervisor, f"r{n}", relays, home=url, root=root, is_spared=n == 0)
            for n, url in enumerate(addresses.urls.values())
        ]
        writer = create(Writer, "w", pause_seconds=0.1, epochs=0)
        self.workers = [writer, create(Operator, "operator", load=self), *self._supervisors]

    def start(self) -> None:
        with closing(Client(self.addresses.urls["n1"])) as client:
            client.put(NAMESPACE + b"flags/constant", CONSTANT)
        super().start()

    def stop(self) -> None:
        with self._exits:
            super().stop()

    def stop_writing(self) -> None:
        self._links.heal()
        for worker in self.workers:
            worker.over.set()
        for supervisor in self._supervisors:
            supervisor.join()
        super().stop_writing()
