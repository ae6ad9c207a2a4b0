"""One start of a member: opens its data, or has it replaced if it is damaged, and runs.

    start ──► is there a marker? ── no ──► open ──► run ──► damage ──► write the marker, restart
                   │ yes                    ▲
                   └──► wait for a new ID ──┴─ move the files aside

The restart gives the repair a process without the threads, locks and memory maps of the old data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from esker.node.config.settings import NodeConfig
from esker.node.member.build import open_member
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.membership.join import check_superseded, other_urls
from esker.node.membership.repair import wait_for_replacement
from esker.node.net.auto_tls import with_auto_tls
from esker.node.net.peer_sockets import peer_sockets
from esker.node.storage.bootstrap import BootstrapError, Directories, MemberIdentity
from esker.node.storage.damage import Damage, Marker, damage_in, salvage_advice
from esker.node.storage.divergence import reject_if_diverged
from esker.raft.net.discovery import Discovery

log = logging.getLogger("esker.repair")

PATIENCE_SECONDS = 4.0
"""A leader contacts a damaged member within this time, even if it has to be elected first."""
REMINDER_SECONDS = 60.0


class Restart(Exception):
    """The member has found damage and recorded it. Starting it again repairs it."""


async def run_member(
    config: NodeConfig,
    seams: Seams,
    shutdown: Shutdown,
    *,
    opened: Callable[[RunningMember], None],
    serving: Callable[[], None] = lambda: None,
) -> None:
    """Run a member until `shutdown`. Call `opened` before it joins Raft, and `serving` once it
    accepts clients.

    Raises Restart, BootstrapError if the data is damaged and cannot be repaired, or whatever else
    stopped the member.
    """
    reject_if_diverged(seams.disk, config)
    marker, member = Marker(seams.disk, Directories.of(config)), None
    try:
        member = await _open(config, seams, shutdown, marker)
        opened(member)
        await member.run(serving)
        if member.was_removed:
            parts = member.parts
            own, known = parts.consensus.member_id, parts.replica.applier.members.list()
            await check_superseded(config, _discovery(config, seams), parts.cluster_id, own, known)
    except Exception as error:
        damage = damage_in(error)
        if damage is None:
            raise
        members = member.parts.replica.applier.members.list() if member else []
        # With --force-new-cluster, a restart would use the same data again, forever.
        if len(members) == 1 or config.force_new_cluster:
            raise BootstrapError(f"{damage}. {salvage_advice(config)}") from damage
        if not config.self_repair:
            raise _not_repaired(str(damage), config) from damage
        marker.write(Damage(str(damage), has_peers=bool(members or other_urls(config))))
        if shutdown.is_requested and not (member and member.was_removed):
            raise BootstrapError(f"{damage}. The next start repairs this member") from damage
        raise Restart(str(damage)) from damage


async def _open(
    config: NodeConfig, seams: Seams, shutdown: Shutdown, marker: Marker
) -> RunningMember:
    damage = marker.read()
    if damage is not None and config.force_new_cluster:
        marker.remove()  # The operator wants this data. Opening it shows whether it is usable.
        damage = None
    if damage is None:
        return await open_member(config, seams, shutdown)
    if not config.self_repair:
        raise _not_repaired(f"{damage.reason} (recorded in {marker.path})", config)
    identity = await _new_identity(config, seams, marker, damage)
    suffix = marker.move_data_aside()
    log.warning(
        "moved the damaged files aside; getting a fresh copy from the cluster",
        extra={"suffix": suffix, "member": f"{identity.member_id:x}"},
    )
    member = await open_member(config, seams, shutdown, identity)
    marker.retire(suffix)
    return member


async def _new_identity(
    config: NodeConfig, seams: Seams, marker: Marker, damage: Damage
) -> MemberIdentity:
    """Wait until the cluster has replaced this member, and give advice if that takes long."""
    log.warning("waiting for the cluster to replace this member", extra={"reason": damage.reason})
    discovery = _discovery(config, seams)
    new_id = seams.jitter((1 << 64) - 1) + 1
    waiting = asyncio.ensure_future(wait_for_replacement(config, discovery, new_id))
    try:
        await asyncio.wait([waiting], timeout=PATIENCE_SECONDS)
        advice = ""
        if not waiting.done():
            advice = await asyncio.to_thread(salvage_advice, config)
        if not waiting.done() and not damage.has_peers:
            marker.remove()
            raise BootstrapError(f"{damage.reason}. {advice}")
        while not waiting.done():
            log.error(
                f"this member is damaged, and no leader has replaced it yet: {damage.reason}. Its"
                " files are untouched. A repair needs a quorum of the other members, so start them."
                " If only one is intact, restart it with --force-new-cluster, add this one with"
                " `eskerctl member add --learner`, and promote it once it serves. If none is: "
                f"{advice}. If you repair the files yourself, delete {marker.path}"
            )
            await asyncio.wait([waiting], timeout=REMINDER_SECONDS)
        return waiting.result()
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])


def _discovery(config: NodeConfig, seams: Seams) -> Discovery:
    discovery: Discovery = seams.discovery(peer_sockets(with_auto_tls(config)))
    return discovery


def _not_repaired(reason: str, config: NodeConfig) -> BootstrapError:
    return BootstrapError(
        f"{reason}. Self-repair is off. If the other members have a quorum, turn it on, or move the"
        f" data directory away and run `eskerctl member replace`. If not:"
        f" {salvage_advice(config)}"
    )
