"""Tells the supervisor of an embedded member (`esker.supervisor`) how far the member has come.

Each change is one JSON object on a line of stdout, with the fields of `esker.supervisor.State`.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress

from esker.node.config.settings import NodeConfig
from esker.node.config.values import unix_path
from esker.node.identity.advice import Advice
from esker.node.member.parts import Parts
from esker.node.member.waiting import open_waiting_port
from esker.node.runtime.feature import Feature
from esker.node.server.server import HttpServer


class Announcer(Feature):
    def __init__(self) -> None:
        self._parts: Parts | None = None
        self._is_serving = False
        self._announced: dict[str, object] = {}
        self._announce(is_listening=False, is_ready=False)

    async def open_waiting_port(
        self, config: NodeConfig, advice: Callable[[], Advice]
    ) -> HttpServer:
        port = await open_waiting_port(config, advice)
        self._announce(is_listening=True)
        return port

    def follow(self, parts: Parts) -> None:
        self._parts = parts
        parts.features.append(self)

    def serving(self) -> None:
        self._is_serving = True
        self.sweep()
        self._announce(is_listening=True)

    def sweep(self) -> None:
        assert self._parts is not None
        consensus, members = self._parts.consensus, self._parts.replica.applier.members
        others = [
            url
            for member in members.list()
            for url in member.clientURLs
            # On this machine, another member's socket path may lead to a different cluster.
            if consensus.member_id != member.ID and not unix_path(url)
        ]
        own = members.get(consensus.member_id)
        is_ready = self._is_serving and consensus.leader and own and not own.isLearner
        self._announce(is_ready=bool(is_ready), others=others)

    def _announce(self, **fields: object) -> None:
        if (announced := self._announced | fields) != self._announced:
            self._announced = announced
            with suppress(BrokenPipeError):  # The supervisor is gone, so this process is exiting.
                print(json.dumps(announced), flush=True)
