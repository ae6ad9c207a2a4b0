"""The life of one process of a member: it starts (`node.identity`), runs, and may restart."""

from __future__ import annotations

from collections.abc import Callable

from esker.node.config.settings import NodeConfig
from esker.node.identity.advice import Advice
from esker.node.identity.start import Memory, Restart
from esker.node.member.build import Builder
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.member.waiting import Waiting
from esker.node.net.auto_tls import with_auto_tls


async def run_member(
    config: NodeConfig,
    seams: Seams,
    shutdown: Shutdown,
    *,
    opened: Callable[[RunningMember], None],
    serving: Callable[[], None] = lambda: None,
    stopped: Callable[[], None] = lambda: None,
    waiting_for: Callable[[Advice], None] = lambda _: None,
    memory: Memory | None = None,
) -> None:
    """Run a member until `shutdown`. Call `opened` before it joins Raft, `serving` once it accepts
    clients, and `stopped` once it has closed its files. `memory` comes from a `Restart`.

    Raises Restart, BootstrapError with advice, or whatever stopped the member.
    """
    config = with_auto_tls(config)
    waiting = Waiting(config, seams.waiting_port, waiting_for)
    builder = Builder(config, seams, shutdown, waiting, memory or Memory())
    start = builder.start
    try:
        member = builder.assemble(await start.run())
        opened(member)
        try:
            await member.run(serving)
        except Exception as error:
            stopped()
            if isinstance(error, Restart) and shutdown.is_requested:
                return
            files = member.lookout.files()
            await start.after_error(files, error, may_restart=not shutdown.is_requested)
            raise
        if member.was_removed:
            stopped()
            has_served = member.parts.replica.leader_changes > 0
            await start.after_removal(member.lookout.files(), has_served=has_served)
    finally:
        await waiting.end()
        builder.directory.close()
