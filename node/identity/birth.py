"""The steps that put a member into a cluster: its own new one, or one that it joins.

Each leaves the files loaded. After `force`, a `Switch` or a crash, the member decides again.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from esker.mvcc.backend import META, Backend
from esker.mvcc.schema import SCHEDULED_COMPACTED_REV, encode_int
from esker.node.apply.members import Past, first_members, new_id
from esker.node.files.bootstrap import (
    BootstrapError,
    Directories,
    MemberIdentity,
    bumps_at_birth,
    open_data,
    reopen_data,
)
from esker.node.files.restore import bumped
from esker.node.identity.decide import Decision, Row, has_data
from esker.node.identity.description import Order
from esker.node.identity.directory import DataDirectory, Loaded, staged_paths
from esker.node.identity.facts import Cause, Condition, Files, Flags, Seal
from esker.node.runtime.callbacks import wait_until_true
from esker.protocol.messages import QuotaAction, QuotaRequest
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import Entry, Snapshot
from esker.raft.driver.state_machine import CommittedEntry
from esker.raft.wal.replay import WalState

log = logging.getLogger("esker.bootstrap")

_COMMIT_SECONDS = 60.0
"""A commit that fails is never reported as done."""
_RANDOM_BITS, _DROPPED_BITS = 26, 10
"""An origin with a time has room for 89 years, in steps of 20 ms."""


def with_time(origin: int, clock_revision: int) -> int:
    """Put the founder's clock into the origin of a restored cluster. Every member learns the origin
    before it runs, however late it joins, so all of them bump their revision alike.
    """
    steps = max(clock_revision, 0) >> _DROPPED_BITS
    return (steps << _RANDOM_BITS | origin % (1 << _RANDOM_BITS) | 1) % (1 << 63)


async def found(
    directory: DataDirectory,
    listed: dict[str, tuple[str, ...]],
    decision: Decision,
    origin: int,
) -> None:
    """Give `origin` to restored files, or else write the initial state of the `listed` members."""
    if awaits_bump(directory.found):
        await _bump_to_time_of(directory, origin)
        return
    if directory.found.condition is Condition.RESTORED:
        # Stay open: loading the database again would double the time until the member serves.
        stored = asyncio.Event()
        (await _give_origin(directory, origin)).force_commit(stored.set)
        if not await wait_until_true(stored.is_set, _COMMIT_SECONDS):
            raise BootstrapError(f"cannot write to the database in {directory.paths.backend}")
        return
    directory.lock()
    config = replace(directory.config, initial_cluster=listed)
    opened = await open_data(
        config, directory.opener, joining=None, floor=decision.floor, origin=origin
    )
    await directory.load(opened)


def awaits_bump(files: Files) -> bool:
    return files.condition is Condition.RESTORED and bumps_at_birth(files.state.source)


async def _bump_to_time_of(directory: DataDirectory, origin: int) -> None:
    """The fixed bump may be behind an earlier restore. Or it may be ahead of the clock, and then
    the next restore would fall behind this one.
    """
    assert directory.loaded is not None
    opened = directory.loaded.opened
    revision = bumped(directory.found.state.revision, origin >> _RANDOM_BITS << _DROPPED_BITS)
    bump = partial(opened.backend.put, META, SCHEDULED_COMPACTED_REV, encode_int(revision))
    await _give_origin(directory, origin, change=bump)
    directory.loaded = None
    opened.wal.close()
    opened.backend.close()  # This commits and syncs.
    await directory.load(await reopen_data(directory.config, directory.opener))


async def join(
    directory: DataDirectory,
    flags: Flags,
    listed: dict[str, tuple[str, ...]],
    decision: Decision,
    finding: str,
) -> None:
    """Take the decision's seat. A member that has the cluster's initial state needs no copy."""
    assert decision.cluster is not None and decision.seat is not None
    files, home = directory.found, decision.cluster.state
    ids = [each.ID for each in first_members(listed, flags.token) if flags.urls & {*each.peerURLs}]
    is_founder = flags.may_found and (home.cluster, [decision.seat.ID]) == (flags.cluster_id, ids)
    if (files.condition is Condition.RESTORED and not files.seal) or (
        files.condition is Condition.EMPTY and is_founder
    ):
        await found(directory, listed, decision, home.origin)
    else:
        has_quorum = decision.row is Row.REPAIRED or decision.cluster.has_leader
        directory.set_aside(finding, has_quorum=has_quorum)
        own = _identity_in(decision)
        log.info("joining", extra={"cluster": f"{home.cluster:x}", "member": f"{own.member_id:x}"})
        config, opener = directory.config, directory.opener
        await directory.load(await open_data(config, opener, joining=own, floor=decision.floor))


def _identity_in(decision: Decision) -> MemberIdentity:
    assert decision.cluster is not None and decision.seat is not None
    home = decision.cluster.state
    peers = [(member.ID, member.peerURLs) for member in home.members]
    return MemberIdentity(
        decision.seat.ID, home.cluster, home.token, peers, home.source, origin=home.origin
    )


async def force(directory: DataDirectory, flags: Flags, order: Order, clock_revision: int) -> None:
    """--force-new-cluster. At another address than its own, the member becomes a mere copy."""
    directory.seal(Seal(Cause.RECOVERY, origin=order.origin))
    await _begin_alone(directory, flags, order, clock_revision)
    directory.note_force_flag()
    await directory.examine()


async def recover(
    directory: DataDirectory, flags: Flags, order: Order, clock_revision: int
) -> None:
    """Carry out the last step of `esker recover`. The member is sealed for it."""
    if order.restores:
        await _take_staged(directory, order.origin)
    directory.discard_staged()
    if directory.loaded is None or not has_data(directory.found.state):
        raise BootstrapError(f"cannot recover: {directory.config.data_dir} has no intact data")
    await _begin_alone(directory, flags, order, clock_revision)
    await directory.load(await reopen_data(directory.config, directory.opener))


async def _take_staged(directory: DataDirectory, origin: int) -> None:
    config, disk, final = directory.config, directory.opener.disk, directory.paths
    staged = Directories.under(*staged_paths(config, str(origin)))
    directory.set_aside("`esker recover` has restored a snapshot", has_quorum=False)
    directory.opener.hit("recovery.after_set_aside")
    for source, target in ((staged.backend, final.backend), (staged.wal, final.wal)):
        disk.rename(source, target)
        disk.sync_dir(target.rpartition("/")[0])
    await directory.examine()


async def _begin_alone(
    directory: DataDirectory, flags: Flags, order: Order, clock_revision: int
) -> None:
    """Make this member the only voter. It keeps its data, its ID and the cluster's ID.

    Every entry takes effect, since any of them may have been acknowledged to a client. Only
    unapplied membership changes are emptied, because they could add members back.

    Other members may have acknowledged more. So the revision is bumped and the history compacted,
    which makes clients reload. That comes after the last entry, which may compare revisions.
    """
    assert directory.loaded is not None
    (opened, replica), own = directory.loaded, directory.found.state
    applier = replica.applier
    member = applier.members.get(own.member)
    assert member is not None
    end = {own.origin: opened.wal_state.position().last}
    past = (order.past or Past()).plus(own.past).plus(Past(end, sorted(own.urls)))
    if flags.urls.isdisjoint(member.peerURLs):
        member = msgspec.structs.replace(member, peerURLs=list(directory.config.own_peer_urls))
        past = Past() if order.past is None else past
    seats = [
        msgspec.structs.replace(seat, ID=new_id(seat.peerURLs, "", f"{order.origin:x}"))
        for seat in order.seats
    ]
    logged = [entry for entry in opened.wal_state.entries if entry.index > own.index]
    entries = list(map(_without_change, logged))
    if entries != logged:
        opened.wal.append(None, entries, None, sync=True)

    def go_alone() -> None:
        applier.members.keep_only(member, past, seats)
        for alarm in applier.alarms.get():
            if applier.members.is_removed(alarm.memberID):
                applier.alarms.deactivate(alarm.memberID, alarm.alarm)
        quota = applier.quota.bytes or directory.config.quota_backend_bytes
        if order.restores and order.quota > quota:
            applier.quota.apply(QuotaRequest(QuotaAction.SET, order.quota))
        used = own.revision if awaits_bump(directory.found) else replica.store.current_rev
        revision = bumped(max(order.revision, used), clock_revision)
        opened.backend.put(META, SCHEDULED_COMPACTED_REV, encode_int(revision))
        removed = ",".join(f"{each.ID:x}" for each in own.members if own.member != each.ID)
        log.warning(
            "forced a new one-member cluster",
            extra={"member": f"{own.member:x}", "removed": removed, "revision": revision},
        )

    backend = await _give_origin(directory, order.origin, entries, go_alone)
    directory.loaded = None
    opened.wal.close()
    backend.close()  # This commits and syncs.
    directory.opener.hit("recovery.before_unseal")


def _without_change(entry: Entry) -> Entry:
    is_change = entry.type == EntryType.CONF_CHANGE
    return Entry(entry.term, entry.index, EntryType.NORMAL, b"") if is_change else entry


async def _give_origin(
    directory: DataDirectory,
    origin: int,
    entries: Sequence[Entry] = (),
    change: Callable[[], None] = lambda: None,
) -> Backend:
    """Apply the log's last `entries`, and write `change()` together with the origin.

    The WAL gets the origin first, in a snapshot marker. The birth is complete once the caller has
    committed the backend.
    """
    assert directory.loaded is not None
    opened, replica = directory.loaded
    backend, applier = opened.backend, replica.applier
    index, term = backend.applied()
    context = applier.lineage.encode_context(index, origin)
    marker = Snapshot(index, term, applier.members.conf_state, context)
    hard_state = opened.wal_state.hard_state.covering(index + len(entries))
    opened.wal.append(hard_state, [], marker, sync=True)
    wal_state = WalState(opened.wal_state.metadata, hard_state, marker, [*entries])
    directory.loaded = Loaded(opened._replace(wal_state=wal_state), replica)
    directory.opener.hit("recovery.after_wal")
    pending = [CommittedEntry(each.index, each.term, each.data, None) for each in entries]
    while pending:
        del pending[: replica.apply(pending)]
        await asyncio.sleep(0)
    index, term = backend.applied()
    backend.begin_entries()
    change()
    applier.members.put_origin(origin)
    backend.end_entries(index, term)
    return backend


class Switch:
    """Replaces etcd's files, in two steps with a decision in between. A conversion can take
    minutes, during which the operator may have gone back to etcd on the other members.
    """

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory
        self._prepared: object = None

    async def step(self, decision: Decision, origin: int) -> None:
        """Prepare the new files or, if that is done, put them in place."""
        adoption, etcd = self._directory.adoption, self._directory.etcd
        assert etcd is not None
        cluster, term = decision.cluster, decision.floor.term + 1
        joining = _identity_in(decision) if cluster else None
        if self._prepared == (id(etcd), joining, term):
            adoption.commit()
            await self._directory.examine()
            return
        if cluster and joining:
            adoption.prepare_join(etcd, joining, cluster.state.members)
        else:
            log.info("converting etcd's database", extra={"file": etcd.database})
            canceled = threading.Event()

            def advance(done: int, left: int) -> None:
                if canceled.is_set():
                    raise InterruptedError

            try:
                await asyncio.to_thread(adoption.prepare_conversion, etcd, term, origin, advance)
            finally:
                canceled.set()
        self._prepared = id(etcd), joining, term
