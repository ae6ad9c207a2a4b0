"""Tells the program that has launched a member how far it has come."""

from __future__ import annotations

from collections.abc import Callable

from esker.node.config.settings import NodeConfig
from esker.node.config.values import unix_path
from esker.node.identity.advice import Advice
from esker.node.member.parts import Parts
from esker.node.member.waiting import open_waiting_port
from esker.node.runtime.lifeline import Lifeline, Progress
from esker.node.server.server import HttpServer


class Announcer:
    def __init__(self, lifeline: Lifeline) -> None:
        self._lifeline = lifeline
        self._parts: Parts | None = None
        self._progress = Progress()
        lifeline.send(self._progress)  # This process may have served before it restarted itself.

    async def open_waiting_port(
        self, config: NodeConfig, advice: Callable[[], Advice], holds: Callable[[], bool]
    ) -> HttpServer:
        port = await open_waiting_port(config, advice, holds)
        self._announce(self._progress._replace(is_listening=True))
        return port

    def waiting(self, advice: Advice) -> None:
        problem = f"it is {advice.reason}. {advice.text}" if advice.is_final else ""
        self._announce(self._progress._replace(problem=problem))

    def follow(self, parts: Parts) -> None:
        self._parts = parts
        parts.replica.applier.members.observe(self._update)
        parts.replica.role_observers.append(lambda _leads, _term: self._update())
        self._update()

    def serving(self) -> None:
        self._announce(
            self._observed(self._progress._replace(is_listening=True, is_serving=True, problem=""))
        )

    def _update(self) -> None:
        self._announce(self._observed(self._progress))

    def _observed(self, progress: Progress) -> Progress:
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
        is_ready = progress.is_serving and consensus.leader and own and not own.isLearner
        return progress._replace(is_ready=bool(is_ready), others=others)

    def _announce(self, progress: Progress) -> None:
        if progress != self._progress:
            self._progress = progress
            self._lifeline.send(progress)
