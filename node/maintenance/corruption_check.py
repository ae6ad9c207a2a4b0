"""Corruption checks: compare the data of the members. All members must hold the same data, but a
damaged disk or a bug can change the data of one member without any error.

Each member computes a hash of its rows up to one revision (`mvcc.hash_kv`), and one member compares
the hashes. Two hashes can be compared if they have the same revision and the same compact revision,
which is the revision up to which old history was deleted. There are three checks. All are off by
default, because a hash reads every row:

    initial         made by each member before it serves clients; it stops if it differs
    periodic        made by the leader, for the present state of all members
    compact hash    made by the leader, for the state just before a compaction

For the compact hash check, each member hashes the history at the start of each compaction, and
keeps the hash. So the comparison does not depend on later writes and compactions.

The leader raises a CORRUPT alarm for each member that differs from the majority of all members. If
no hash has a majority, nothing shows which member is wrong. Then the alarm has the member id 0. If
a member does not answer, or does not have the revision, the check ignores that member and writes
this to its log output. A wrong address in the settings causes no false alarm, because the transport
refuses connections to members of other clusters.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import msgspec

from esker.mvcc.errors import Compacted, FutureRevision, SnapshotExpired
from esker.mvcc.hash_kv import HashKV
from esker.node.api import errors
from esker.node.api.messages import AlarmAction, AlarmRequest, AlarmType
from esker.node.apply.requests import CLUSTER
from esker.node.config.settings import NodeConfig
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import wait_for_result
from esker.node.storage.bootstrap import BootstrapError
from esker.raft.core.types import NONE
from esker.raft.net.transport import CallFailed, PeerUnavailable

log = logging.getLogger("esker.corruption")

_ASK_SECONDS = 60.0
"""How long a peer may take to answer. It has to read all its rows."""
_CONNECT_SECONDS = 3.0
"""How long a starting member tries to reach a peer. The peer may be starting, too."""
_RETRY_SECONDS = 0.1
_UNHASHABLE = (Compacted, FutureRevision, SnapshotExpired)


class CorruptMember(BootstrapError):
    """Raised at the start of a member whose data differ from the data of another member. It must
    not serve clients.
    """


class HashRequest(msgspec.Struct):
    """Asks a member for the hash of its data up to `revision`.

    The revision of a compaction has one hash from before it and another from after it.
    `compact_revision` selects the one that the caller can compare.
    """

    revision: int
    compact_revision: int | None = None


class HashReply(msgspec.Struct):
    """The answer to a HashRequest.

    `hash` is None if the member cannot read that revision. `compact_revision` is the compact
    revision at the time of the hash. `current_rev` and `compact_rev` are the newest revision and
    the compact revision at the time of the answer, which can be later.
    """

    hash: int | None
    compact_revision: int
    current_rev: int
    compact_rev: int


class Comparison(NamedTuple):
    """The result of asking all members.

    - `hashes`: the hash of each member that could be compared, by member id; also of this member.
    - `ahead`: the members that report a newer revision than this leader has.
    - `complete`: whether `hashes` has all members.
    """

    hashes: dict[int, int]
    ahead: list[int]
    complete: bool


class CorruptionCheck:
    """Runs the checks that this member has to make, and computes the hashes that other members ask
    for.

    - `_checked_to`: the revision of the newest compaction whose hashes were compared.
    """

    def __init__(
        self,
        config: NodeConfig,
        consensus: Consensus,
        replica: Replica,
        database: MaintenanceOperations,
        peer_rpc: PeerRpc,
    ) -> None:
        self._config = config
        self._consensus = consensus
        self._replica = replica
        self._members = replica.applier.members
        self._alarms = replica.applier.alarms
        self._database = database
        self._peer_rpc = peer_rpc
        self._loop = asyncio.get_running_loop()
        self._checked_to = 0
        peer_rpc.answer(PeerMethod.HASH_KV, HashRequest, self._answer)

    async def run(self) -> None:
        """Run the checks that the settings ask for, until the task is cancelled."""
        config = self._config
        async with asyncio.TaskGroup() as tasks:
            if config.corrupt_check_time:
                tasks.create_task(_every(config.corrupt_check_time, self.check_now))
            if config.compact_hash_check_enabled:
                tasks.create_task(_every(config.compact_hash_check_time, self.check_compactions))

    # -- the checks

    async def check_at_start(self) -> None:
        """Compare the data of this member with the data of the other members. Raises
        CorruptMember if any other member has different data.
        """
        own = await self._hash(0)
        if own is None:
            return
        compared = await self._compare(own, patience=_CONNECT_SECONDS)
        others = {member: value for member, value in compared.hashes.items() if value != own.hash}
        if others:
            raise CorruptMember(
                f"the data of this member differ at revision {own.revision} from those of"
                f" {', '.join(f'{member:x}' for member in others)} (hash {own.hash}, theirs"
                f" {', '.join(map(str, others.values()))}). If most others agree with each other,"
                " remove this member, empty its data directory, and add it again"
            )
        log.info(
            "this member's data are those of the others",
            extra={"rev": own.revision, "compared": len(compared.hashes) - 1},
        )

    async def check_now(self) -> None:
        """Make the periodic check, if this member is the leader."""
        if not self._consensus.is_leader:
            return
        own = await self._hash(0)
        if own is None:
            return
        compared = await self._compare(own)
        suspects = differing(compared.hashes, len(self._members.list()))
        again = await self._hash(own.revision, own.compact_revision)
        if again is not None and _comparable(again, own) and again.hash != own.hash:
            suspects.append(self._consensus.member_id)
        self._alarm([*suspects, *compared.ahead], own)

    async def check_compactions(self) -> None:
        """Compare the hashes of the newest compaction that all members have finished. Each
        compaction is compared once.
        """
        # Copy the list: another compaction may finish while the other members are asked.
        for own in reversed(list(self._replica.store.compaction_hashes)):
            if not self._consensus.is_leader or own.revision <= self._checked_to:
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
            log.error("members hold different data", extra={"member": f"{member:x}", **where})
            request = AlarmRequest(AlarmAction.ACTIVATE, member, AlarmType.CORRUPT)
            self._consensus.propose(request, _log_refusal, CLUSTER)

    # -- hashes

    async def _hash(self, revision: int, compact_revision: int | None = None) -> HashKV | None:
        """Return the hash of this member's data up to `revision` (0: the newest). Return None if
        a compaction or a snapshot has removed that revision, or if it does not exist yet.
        """
        try:
            return await self._database.hash_kv(revision, compact_revision)
        except _UNHASHABLE as error:
            log.info("not hashed", extra={"rev": revision, "error": str(error)})
            return None

    async def _answer(self, question: HashRequest) -> HashReply:
        if question.revision < 1:
            raise CallFailed(f"revision {question.revision} has no hash")
        value = await self._hash(question.revision, question.compact_revision)
        store = self._replica.store
        if value is None:
            return HashReply(None, 0, store.current_rev, store.compact_rev)
        return HashReply(value.hash, value.compact_revision, store.current_rev, store.compact_rev)

    # -- asking the other members

    async def _compare(self, own: HashKV, patience: float = 0.0) -> Comparison:
        """Ask all other members for their hash. Try for `patience` seconds to reach each of
        them.
        """
        own_id = self._consensus.member_id
        others = [each.ID for each in self._members.list() if own_id != each.ID]
        answered = await asyncio.gather(*(self._ask(each, own, patience) for each in others))
        answers = dict(zip(others, answered, strict=True))
        hashes = {own_id: own.hash}
        for member, answer in answers.items():
            if answer is not None and answer.hash is not None:
                if answer.compact_revision == own.compact_revision:
                    hashes[member] = answer.hash
                else:
                    log.info("not comparable", extra={"peer": f"{member:x}", "rev": own.revision})
        return Comparison(hashes, await self._ahead(answers), len(hashes) == len(others) + 1)

    async def _ahead(self, answers: Mapping[int, HashReply | None]) -> list[int]:
        """Return the members that are ahead of the log: they reported a newer revision or
        compact revision than this leader has after a linearizable read. Such a revision cannot
        come from the log that all members share.
        """
        if not self._consensus.is_leader:
            return []
        try:
            await wait_for_result(self._consensus.linearizable)
        except errors.ApplyError as error:
            log.info("no longer sure to lead", extra={"error": repr(error)})
            return []
        store = self._replica.store
        return [
            member
            for member, answer in answers.items()
            if answer is not None
            and (answer.current_rev > store.current_rev or answer.compact_rev > store.compact_rev)
        ]

    async def _ask(self, member: int, own: HashKV, patience: float) -> HashReply | None:
        calls = self._peer_rpc
        question = HashRequest(own.revision, own.compact_revision)
        deadline = self._loop.time() + patience
        while True:
            try:
                return await calls.ask(
                    member, PeerMethod.HASH_KV, question, HashReply, _ASK_SECONDS
                )
            except (PeerUnavailable, CallFailed) as error:
                if self._loop.time() >= deadline:
                    fields = {"peer": f"{member:x}", "error": str(error)}
                    log.warning("a member gives no hash and is passed over", extra=fields)
                    return None
            await asyncio.sleep(_RETRY_SECONDS)


def differing(hashes: Mapping[int, int], members: int) -> list[int]:
    """Return the members whose hash differs from the hash of the majority. `members` is the number
    of all members. Return [0] if there is no majority.

        >>> differing({1: 5, 2: 5, 3: 6}, 3), differing({1: 5, 2: 6}, 3), differing({1: 5, 2: 5}, 3)
        ([3], [0], [])
    """
    value, count = Counter(hashes.values()).most_common(1)[0]
    if count == len(hashes):
        return []
    if count <= members // 2:
        return [NONE]
    return sorted(member for member, other in hashes.items() if other != value)


def _comparable(one: HashKV, other: HashKV) -> bool:
    return (one.revision, one.compact_revision) == (other.revision, other.compact_revision)


def _log_refusal(result: object) -> None:
    if isinstance(result, Exception):
        log.warning("the alarm was not raised", extra={"error": repr(result)})


async def _every(interval_ms: int, check: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(interval_ms / 1e3)
        await check()
