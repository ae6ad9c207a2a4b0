"""Detects members whose data has diverged although its checksums are valid, as after a bug.

Each member hashes its rows up to a given revision (`mvcc.hash_kv`), and one member compares the
results. Hashes are comparable only if both the revision and the compact revision match. A hash
reads every row, so only the periodic check is on by default, once an hour:

    initial       run by each member before it serves clients; it exits on a mismatch
    periodic      run by the leader, on the current state
    compact hash  run by the leader, on the state just before a compaction

For the last one, every member hashes its history at the start of each compaction and keeps the
result, so later writes and compactions do not affect the comparison.

The leader raises a CORRUPT alarm for each member that disagrees with the majority. If no hash has a
majority, the culprit is unknown and the alarm has member ID 0. A member that does not respond or
lacks the revision is logged and skipped. A misconfigured peer URL cannot cause a false alarm,
because the transport rejects members of other clusters.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from esker.mvcc.errors import Compacted, FutureRevision, SnapshotExpired
from esker.mvcc.hash_kv import HashKV
from esker.node.apply.requests import CLUSTER
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BootstrapError
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType
from esker.raft.core.types import NONE
from esker.raft.net.transport import CallFailed, PeerUnavailable

log = logging.getLogger("esker.corruption")

_HASH_TIMEOUT_SECONDS = 60.0
"""How long a peer may take to respond. It has to read all its rows."""
_CONNECT_SECONDS = 3.0
"""How long a starting member retries a peer, which may be starting too."""
_RETRY_SECONDS = 0.1
_UNHASHABLE = (Compacted, FutureRevision, SnapshotExpired)


class CorruptMember(BootstrapError):
    """The initial check found that this member's data differs from a peer's. It must not serve."""


class HashRequest(msgspec.Struct):
    """Requests the hash of a member's data up to `revision`.

    A compaction's revision has one hash from before the compaction and another from after it.
    `compact_revision` selects the one that the caller can compare.
    """

    revision: int
    compact_revision: int | None = None


class HashReply(msgspec.Struct):
    """The response to a HashRequest.

    `hash` is None if the member cannot read that revision. `compact_revision` belongs to the hash.
    `current_rev` and `compact_rev` are as of the response, which may be later.
    """

    hash: int | None
    compact_revision: int
    current_rev: int
    compact_rev: int


class Comparison(NamedTuple):
    """The result of querying all members.

    - `hashes`: the comparable hashes by member ID, including this member's.
    - `ahead`: the members that report a newer revision than this leader has.
    - `complete`: whether `hashes` covers every member.
    """

    hashes: dict[int, int]
    ahead: list[int]
    complete: bool


@dataclass(eq=False)
class CorruptionCheck(Feature):
    """Runs this member's checks, and serves its peers' hash requests.

    - `_checked_to`: the revision of the last compaction whose hashes were compared.
    """

    config: NodeConfig
    consensus: Consensus
    replica: Replica
    database: MaintenanceOperations
    peer_rpc: PeerRpc

    def __post_init__(self) -> None:
        self._members = self.replica.applier.members
        self._alarms = self.replica.applier.alarms
        self._loop = asyncio.get_running_loop()
        self._checked_to = 0
        self.peer_rpc.register(PeerMethod.HASH_KV, HashRequest, self._handle_hash)

    async def run(self) -> None:
        config = self.config
        async with asyncio.TaskGroup() as tasks:
            if config.corrupt_check_time:
                tasks.create_task(_every(config.corrupt_check_time, self.check_now))
            if config.compact_hash_check_enabled:
                tasks.create_task(_every(config.compact_hash_check_time, self.check_compactions))

    # -- the checks

    async def check_at_start(self) -> None:
        """Run the initial check. Raises CorruptMember if any peer has different data."""
        own = await self._hash(0)
        if own is None:
            return
        compared = await self._compare(own, retry_seconds=_CONNECT_SECONDS)
        others = {member: value for member, value in compared.hashes.items() if value != own.hash}
        if others:
            raise CorruptMember(
                f"this member's data at revision {own.revision} differs from that of"
                f" {', '.join(f'{member:x}' for member in others)} (hash {own.hash}, theirs"
                f" {', '.join(map(str, others.values()))}). If most of the others agree,"
                " remove this member, empty its data directory, and add it again"
            )
        log.info(
            "initial corruption check passed",
            extra={"rev": own.revision, "compared": len(compared.hashes) - 1},
        )

    async def check_now(self) -> None:
        """Run the periodic check, if this member is the leader."""
        if not self.consensus.is_leader:
            return
        own = await self._hash(0)
        if own is None:
            return
        compared = await self._compare(own)
        suspects = differing(compared.hashes, len(self._members.list()))
        again = await self._hash(own.revision, own.compact_revision)
        if again and again.compact_revision == own.compact_revision and again.hash != own.hash:
            suspects.append(self.consensus.member_id)
        self._alarm([*suspects, *compared.ahead], own)

    async def check_compactions(self) -> None:
        """Compare the hashes of the latest compaction that all members have finished, unless that
        has been done already.
        """
        # Copy the list: another compaction may finish while we wait for the peers.
        for own in reversed(list(self.replica.store.compaction_hashes)):
            if not self.consensus.is_leader or own.revision <= self._checked_to:
                return
            compared = await self._compare(own)
            suspects = differing(compared.hashes, len(self._members.list()))
            self._alarm([*suspects, *compared.ahead], own)
            if compared.complete or suspects:
                self._checked_to = own.revision
                return

    def _alarm(self, suspects: list[int], own: HashKV) -> None:
        for member in sorted(set(suspects)):
            if self._alarms.raised(member, AlarmType.CORRUPT):
                continue
            where = {"rev": own.revision, "compacted": own.compact_revision}
            log.error("data inconsistency detected", extra={"member": f"{member:x}", **where})
            request = AlarmRequest(AlarmAction.ACTIVATE, member, AlarmType.CORRUPT)
            self.consensus.propose(request, _log_alarm_failure, CLUSTER)

    # -- hashes

    async def _hash(self, revision: int, compact_revision: int | None = None) -> HashKV | None:
        """Hash this member's data up to `revision` (0: the latest). Return None if that revision is
        in the future, or was removed by a compaction or snapshot.
        """
        try:
            return await self.database.hash_kv(revision, compact_revision)
        except _UNHASHABLE as error:
            log.info("cannot hash this revision", extra={"rev": revision, "error": str(error)})
            return None

    async def _handle_hash(self, request: HashRequest) -> HashReply:
        if request.revision < 1:
            raise CallFailed(f"revision {request.revision} has no hash")
        value = await self._hash(request.revision, request.compact_revision)
        store = self.replica.store
        if value is None:
            return HashReply(None, 0, store.current_rev, store.compact_rev)
        return HashReply(value.hash, value.compact_revision, store.current_rev, store.compact_rev)

    # -- querying peers

    async def _compare(self, own: HashKV, retry_seconds: float = 0.0) -> Comparison:
        """Collect the peers' hashes, retrying unreachable peers for `retry_seconds` seconds."""
        own_id = self.consensus.member_id
        others = [each.ID for each in self._members.list() if own_id != each.ID]
        asked = (self._request_hash(each, own, retry_seconds) for each in others)
        replies = dict(zip(others, await asyncio.gather(*asked), strict=True))
        hashes = {own_id: own.hash}
        for member, reply in replies.items():
            if reply is not None and reply.hash is not None:
                if reply.compact_revision == own.compact_revision:
                    hashes[member] = reply.hash
                else:
                    fields = {"peer": f"{member:x}", "rev": own.revision}
                    log.info("skipping a peer with a different compact revision", extra=fields)
        return Comparison(hashes, await self._ahead(replies), len(hashes) == len(others) + 1)

    async def _ahead(self, replies: Mapping[int, HashReply | None]) -> list[int]:
        """Return the members that reported a newer revision or compact revision than this leader
        has after a linearizable read. Such a revision cannot have come from the shared log.
        """
        if not self.consensus.is_leader:
            return []
        try:
            await wait_for_result(self.consensus.linearizable)
        except errors.ApplyError as error:
            log.info("failed to confirm leadership", extra={"error": repr(error)})
            return []
        store = self.replica.store
        return [
            member
            for member, reply in replies.items()
            if reply is not None
            and (reply.current_rev > store.current_rev or reply.compact_rev > store.compact_rev)
        ]

    async def _request_hash(
        self, member: int, own: HashKV, retry_seconds: float
    ) -> HashReply | None:
        request = HashRequest(own.revision, own.compact_revision)
        deadline = self._loop.time() + retry_seconds
        while True:
            try:
                return await self.peer_rpc.call(
                    member, PeerMethod.HASH_KV, request, HashReply, _HASH_TIMEOUT_SECONDS
                )
            except (PeerUnavailable, CallFailed) as error:
                if self._loop.time() >= deadline:
                    fields = {"peer": f"{member:x}", "error": str(error)}
                    log.warning("skipping a peer that returned no hash", extra=fields)
                    return None
            await asyncio.sleep(_RETRY_SECONDS)


def differing(hashes: Mapping[int, int], members: int) -> list[int]:
    """Return the members whose hash differs from the majority's, or [0] if there is no majority.
    `members` is the cluster size.

        >>> differing({1: 5, 2: 5, 3: 6}, 3), differing({1: 5, 2: 6}, 3), differing({1: 5, 2: 5}, 3)
        ([3], [0], [])
    """
    value, count = Counter(hashes.values()).most_common(1)[0]
    if count == len(hashes):
        return []
    if count <= members // 2:
        return [NONE]
    return sorted(member for member, other in hashes.items() if other != value)


def _log_alarm_failure(result: object) -> None:
    if isinstance(result, Exception):
        log.warning("failed to raise the CORRUPT alarm", extra={"error": repr(result)})


async def _every(interval_ms: int, check: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(interval_ms / 1e3)
        await check()
