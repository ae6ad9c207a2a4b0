"""A client that keeps setting, changing and removing prefix quotas under load."""

from __future__ import annotations

from random import Random

from esker.protocol.messages import QuotaAction
from esker.protocol.quota_messages import PrefixQuotaRequest
from esker.protocol.rpcs import Access
from tests.simulation.history import History
from tests.simulation.sim_cluster import SimCluster
from tests.simulation.swarm import Options
from tests.simulation.workload import Client

COUNT_KEYS = 2
"""Keys per counting entry. It is tiny, so that writes and faults happen during a count."""

_PREFIXES = (b"k", b"k0", b"k01", b"k1", b"l/")
"""Nested prefixes of the KV clients' keys, and the prefix of the leased keys."""


class QuotaClient(Client):
    """The limits are close to what the other clients use, so that some of their writes fit."""

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name)
        self.timeout = options.client_timeout
        self.running = True

    async def run(self) -> None:
        while self.running:
            await self._change()
            await self.random_sleep(0.3)

    async def _change(self) -> None:
        random = self.random
        request = PrefixQuotaRequest(QuotaAction.RESET, random.choice(_PREFIXES))
        if random.random() < 0.6:
            request.action = QuotaAction.SET
            request.max_bytes = random.choice((50, 400, 1500, 10_000))
            request.max_keys = random.choice((0, 0, 2, 6))
        await self.send(
            self.pick(),
            "administer",
            request,
            lambda parts, caller, done: parts.consensus.propose(request, done, caller),
            Access.ROOT,
        )
