"""Runs a member, from starting Raft to the end of its last task.

A member starts Raft, publishes its name and client URLs, and then serves clients. To stop, it
transfers leadership and undoes those steps in reverse. All long-lived tasks share one task group,
so an error in any of them stops the member.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from math import inf

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.node.api.version import VERSION
from esker.node.identity.advice import COPY, Advice
from esker.node.identity.survey import Lookout
from esker.node.maintenance.corruption_check import CorruptMember
from esker.node.member.client_port import ClientPort
from esker.node.member.parts import Parts
from esker.node.member.shutdown import Shutdown
from esker.node.member.step_down import StepDown
from esker.node.member.waiting import Waiting
from esker.node.membership.scaling import Scaling
from esker.node.net.tls import Tls
from esker.node.runtime.build import build_name
from esker.node.runtime.callbacks import wait_until_true
from esker.node.runtime.feature import Feature
from esker.raft.wal.thread import WalThread

log = logging.getLogger("esker.member")

_PUBLISH_WAIT_SECONDS = 5.0
_CATCH_UP_SECONDS = 2.0
_POLL_SECONDS = 0.25
_FOR_A_LEADER = Advice(
    "a leader",
    "This member serves no clients before it has been part of a quorum. Start any members that are"
    " down, and check the log for why others cannot connect. If most have lost their data, run"
    " `esker recover`",
)


@dataclass(eq=False)
class RunningMember:
    """A cluster member. `run` returns after `shutdown.stop()`, and raises after
    `shutdown.fail(error)`.

    `port` accepts clients, using `tls`, once `is_serving` is set. For `publish(published)`, see
    `node.membership.publish`. `tasks` run beside those of the features. `moved` is set if the
    member is not at the peer URL in its member list.
    """

    parts: Parts
    wal: WalThread
    port: ClientPort
    is_serving: asyncio.Event
    waiting: Waiting
    moved: Advice | None
    lookout: Lookout
    scaling: Scaling | None
    tls: Tls | None
    shutdown: Shutdown
    step_down: StepDown
    publish: Callable[[Callable[[], None]], Awaitable[None]]
    tasks: Sequence[Callable[[], Coroutine[None, None, None]]]

    def __post_init__(self) -> None:
        self._published = asyncio.Event()

    @property
    def was_removed(self) -> bool:
        return self.step_down.is_confirmed

    async def run(self, serving: Callable[[], None] = lambda: None) -> None:
        """Run until shutdown. Call `serving` once the member accepts clients."""
        parts, shutdown = self.parts, self.shutdown
        self.wal.start()
        sweeping = [each for each in parts.features if type(each).sweep is not Feature.sweep]
        parts.driver.tick_observers += *(each.sweep for each in sweeping), self.port.sweep
        await parts.driver.start()
        try:
            async with asyncio.TaskGroup() as tasks:
                running = [tasks.create_task(work) for work in self._work(serving)]
                await shutdown.begun.wait()
                if shutdown.error is None and self.scaling is not None:
                    await self.scaling.prepare_stop()
                if shutdown.error is None:
                    members = parts.replica.applier.members
                    await self.step_down.hand_over(parts.consensus, members, parts.driver)
                    # Stop watches only now. That fails pending lock and election requests, which
                    # then propose deleting their keys, and a leader drops proposals while it
                    # transfers leadership.
                    parts.watches.internal.stop()
                    await self.port.stop()
                    parts.leases.clock.save()
                    if self.scaling is not None:
                        await self._until_left(tasks.create_task(self.scaling.leave()))
                for task in running:
                    task.cancel()
        finally:
            await self._close()
        if shutdown.error is not None:
            raise shutdown.error

    async def _until_left(self, leaving: asyncio.Task[None]) -> None:
        """Stay in Raft while a departing member is being removed, and until its peers know that.

        Its clients are gone by now. A request that it held during its removal would time out.
        """

        def may_stop() -> bool:
            if self.shutdown.error is not None or self.was_removed:
                return True
            return leaving.done() and not self.step_down.begun

        await wait_until_true(may_stop, inf)
        leaving.cancel()

    def _work(self, serving: Callable[[], None]) -> Sequence[Coroutine[None, None, None]]:
        return (
            *(feature.run() for feature in self.parts.features),
            *(task() for task in self.tasks),
            self._stay_published(),
            self._serve_clients(serving),
        )

    async def _stay_published(self) -> None:
        members, own = self.parts.replica.applier.members, self.parts.consensus.member_id
        if self.lookout.is_repair:
            # Its name tells the leader to promote it, which should wait until it has its copy.
            await wait_until_true(lambda: members.get(own) is not None, inf)
        await self.publish(self._published.set)

    async def _serve_clients(self, serving: Callable[[], None]) -> None:
        """Start accepting clients once this member has its state. A removed member never does."""
        parts, config = self.parts, self.parts.config
        try:
            await self._wait_for_state()
            await wait_until_true(lambda: not parts.leases.clock.is_catching_up, _CATCH_UP_SECONDS)
            if config.initial_corrupt_check:
                await parts.corruption_check.check_at_start()
            if self.step_down.begun:
                return
            await self.waiting.end(self.port.http)
            await self.port.start(config.client_urls, self.tls)
            if config.listen_metrics_urls:
                await self.port.start(config.listen_metrics_urls, self.tls, metrics_only=True)
        except (CorruptMember, OSError) as error:
            self.shutdown.fail(error)
            return
        log.info(
            "ready to serve client requests",  # Wrappers of etcd wait for these words.
            extra={
                "esker": VERSION,
                "build": build_name(),
                "member": f"{parts.consensus.member_id:x}",
                "cluster": f"{parts.cluster_id:x}",
                "clients": ",".join(config.client_urls),
                "peers": ",".join(config.listen_peer_urls),
            },
        )
        self.is_serving.set()
        serving()

    async def _wait_for_state(self) -> None:
        """Wait until the applied state has this member's name, and the users if there are any.

        A member publishes its name after it has started, so that state has everything that was
        committed before. An earlier one may lack the users, and would let anyone in.

        Publishing needs a quorum. A member that has only changed its name or its client URLs stops
        waiting after a few seconds, because some requests can still be served.
        """
        consensus, members = self.parts.consensus, self.parts.replica.applier.members
        now = asyncio.get_running_loop().time
        deadline = now() + _PUBLISH_WAIT_SECONDS

        def has_state() -> bool:
            own = members.get(consensus.member_id)
            if own is None or not own.name or self.lookout.lacks_users():
                return False
            if self.moved and not consensus.leader:
                return False
            return self._published.is_set() or now() >= deadline

        while not has_state():
            advice = COPY if consensus.leader else self.moved or _FOR_A_LEADER
            await self.waiting.report(advice)
            if self._published.is_set():
                await asyncio.sleep(_POLL_SECONDS)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS):
                    await self._published.wait()

    async def _close(self) -> None:
        parts = self.parts
        parts.driver.tick_observers.clear()
        await self.waiting.end()
        self.step_down.close()
        parts.stop()
        if self.shutdown.error is not None:
            await self.port.stop(0.0)
        await parts.driver.stop()
        await self.wal.stop()
        try:
            parts.backend.close()
        except (BackendFailed, CorruptionError) as error:
            self.shutdown.fail(error)
        log.info("stopped")
