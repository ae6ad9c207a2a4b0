"""A server for the API's tests: a dict without history, one revision counter, answers now or when
told.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO

from esker.mvcc.backend import BackendSize
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.kv import KeyValue
from esker.mvcc.state import Counts
from esker.mvcc.steps import Steps, Work
from esker.mvcc.watch.watchable_store import WatchStatus
from esker.node.api.errors import (
    LeaseExists,
    LeaseNotFound,
    MemberNotFound,
    MemberUrlsInvalid,
    NoSpace,
    RequestError,
)
from esker.node.api.messages import (
    AlarmAction,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    Member,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from esker.node.apply.members import Repair
from esker.node.apply.responses import MembersResponse
from esker.node.lease.renewal import TimeToLiveReply
from esker.node.net.peer_rpc import PeerMethod
from esker.node.net.tls_expiry import CertificateExpiry
from esker.node.replication.validate import check
from esker.node.replication.validate_txn import check_txn
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.histograms import Durations, Histograms
from esker.node.runtime.memory import MemoryBudget
from esker.node.runtime.scheduler import Scheduler
from esker.raft.net.transport import PeerCounters


def in_range(key: bytes, start: bytes, end: bytes) -> bool:
    """Return whether the range from `start` to `end` contains `key`.

    If `end` is empty, the range has only the key `start`. If `end` is one zero byte, the range has
    no upper bound.
    """
    if not end:
        return key == start
    return start <= key and (end == b"\0" or key < end)


@dataclass
class FakeConfig:
    max_request_bytes: int = 1_572_864
    quota_backend_bytes: int = 2 << 30
    max_txn_ops: int = 128
    metrics: str = "basic"
    compaction: tuple[str, int] = ("space", 300_000)
    max_concurrent_streams: int = 2**32 - 1
    grpc_keepalive_interval: int = 7_200_000
    grpc_keepalive_timeout: int = 20_000
    election_timeout: int = 1000
    warning_apply_duration: int = 100
    warning_unary_request_duration: int = 300
    cors: tuple[str, ...] = ("*",)
    host_whitelist: tuple[str, ...] = ("*",)


class FakeStore:
    """Live keys only."""

    def __init__(self) -> None:
        self.keys: dict[bytes, KeyValue] = {}
        self.current_rev = 1
        self.compact_rev = -1
        self.counts = Counts()

    def status(self) -> Any:
        return SimpleNamespace(
            current_rev=self.current_rev, compact_rev=self.compact_rev, keys=len(self.keys)
        )


class FakeLessor:
    def __init__(self) -> None:
        self.granted: dict[int, int] = {}
        self.granted_total = self.revoked_total = 0

    def leases(self) -> list[int]:
        return sorted(self.granted)

    def exists(self, number: int) -> bool:
        return number in self.granted

    def attached(self, number: int) -> list[bytes]:
        return [b"a", b"b"]


class FakeLeases:
    """A leader's clock, one second after each grant; `away`: another member's clock counts."""

    def __init__(self, lessor: FakeLessor) -> None:
        self._lessor = lessor
        self.away = False
        self.clock = self
        self.ttl_min = 2
        self.renewed_total = self.expired_total = 0
        self.asked: list[list[int]] = []
        self.answer: asyncio.Future[list[int]] | None = None

    async def time_left(self, number: int) -> TimeToLiveReply:
        granted = self._lessor.granted.get(number)
        return TimeToLiveReply(-1) if granted is None else TimeToLiveReply(granted - 1, granted)

    def soonest_first(self) -> Steps[list[int]]:
        yield Work(1)
        return sorted(self._lessor.granted)

    def renew_now(self, number: int) -> int | None:
        return None if self.away else self._lessor.granted.get(number, 0)

    async def renew(self, numbers: list[int]) -> list[int]:
        self.asked.append(list(numbers))
        if self.answer is not None:
            return await self.answer
        return [self._lessor.granted.get(number, 0) for number in numbers]


class FakeAlarms:
    def __init__(self) -> None:
        self.raised: list[AlarmMember] = []

    def get(self, alarm: int = 0) -> list[AlarmMember]:
        return [a for a in self.raised if alarm in (0, a.alarm)]


class FakeOtherMembers:
    """Answers for one other member, whose id is 5."""

    def __init__(self) -> None:
        self.handlers: dict[PeerMethod, Callable[[], Awaitable[Any]]] = {}
        self.asked: list[tuple[int, PeerMethod]] = []

    def register(self, kind: PeerMethod, handler: Callable[[], Awaitable[Any]]) -> None:
        self.handlers[kind] = handler

    async def ask(self, member: int, kind: PeerMethod, _answer: type, _seconds: float) -> Any:
        self.asked.append((member, kind))
        if member != 5:
            raise MemberNotFound
        return await self.handlers[kind]()


class FakeDatabase:
    """Answers like `node.maintenance.operations`, at once or with `failure`."""

    def __init__(self) -> None:
        self.path = Path()
        self.failure: Exception | None = None
        self.closed = 0

    async def _maybe_fail(self) -> None:
        await asyncio.sleep(0)
        if self.failure:
            raise self.failure

    async def defragment(self) -> None:
        await self._maybe_fail()

    async def hash(self) -> int:
        await self._maybe_fail()
        return 4294967295

    async def hash_kv(self, revision: int) -> tuple[int, int, int, int]:
        await self._maybe_fail()
        return 99, revision or 8, 3, 8

    def size(self) -> BackendSize:
        return BackendSize(8192, 4096)

    @asynccontextmanager
    async def open_snapshot(self) -> AsyncIterator[BinaryIO]:
        await self._maybe_fail()
        try:
            with self.path.open("rb") as file:
                yield file
        finally:
            self.closed += 1


class FakeMemberChanges:
    """Says what it was asked in the answer's member."""

    def __init__(self) -> None:
        self.promoted_total = 0
        self.promotions_rejected: dict[type[Exception], int] = {}

    async def add(
        self, peer_urls: list[str], _caller: object, *, is_learner: bool
    ) -> MembersResponse:
        if not peer_urls:
            raise MemberUrlsInvalid
        added = Member(9, peerURLs=peer_urls, isLearner=is_learner)
        return MembersResponse([Member(7), added], added)

    async def remove(self, number: int, _caller: object) -> MembersResponse:
        return MembersResponse([Member(number)])

    promote = remove

    async def update(self, number: int, peer_urls: list[str], _caller: object) -> MembersResponse:
        return MembersResponse([Member(number, peerURLs=peer_urls)])


class FakeProposals(list[Any]):
    """The proposals that wait."""

    failed_total = 0


@dataclass
class FakeServer:
    """`held` collects (request, done) of everything asked while `hold` is set; `release` answers in
    order.
    """

    config: FakeConfig = field(default_factory=FakeConfig)
    hold: bool = False
    failure: Exception | None = None
    unreadable: Exception | None = None

    def __post_init__(self) -> None:
        self.cluster_id, self.member_id, self.raft_term, self.leader = 17, 2**63 + 5, 3, 2**63 + 5
        self.is_leader, self.is_learner, self.leaderless = True, False, False
        self.store, self.lessor, self.alarms = FakeStore(), FakeLessor(), FakeAlarms()
        self.leases = FakeLeases(self.lessor)
        self.members = SimpleNamespace(
            version=2,
            origin=0xD,
            removed=lambda: [0xC],
            is_removed=lambda number: number == 0xC,
            repair_of=lambda number: Repair(),
            list=lambda: [
                Member(7, peerURLs=["http://b:1"], isLearner=True),
                Member(2**63 + 5, "one", ["http://a:1"], ["http://a:2"]),
            ],
        )
        self.backend = SimpleNamespace(
            size=lambda: SimpleNamespace(size=8192, in_use=4096),
            info=lambda: SimpleNamespace(readers=0, rebuilding="defrag"),
        )
        self.transport = SimpleNamespace(
            counters={
                0xA: PeerCounters(sent_bytes=100, received_bytes=50),
                0xB: PeerCounters(1, 60, dropped_messages=3, connections_lost=2),
            },
            active_since=lambda member: 5.0 if member == 0xA else None,
        )
        self.driver = SimpleNamespace(
            commit_index=12,
            late_ticks=4,
            wal=SimpleNamespace(longest_wait=lambda since, until: 0.0),
        )
        self.reads = SimpleNamespace(slow_total=1, failed_total=2)
        self.scheduler = Scheduler(
            lambda work: asyncio.get_running_loop().call_soon(work), now=lambda: 0.0
        )
        self.budget = MemoryBudget(
            512 << 20, lambda work: asyncio.get_running_loop().call_soon(work), now=lambda: 0.0
        )
        self.consensus = self.reader = self
        self.compactor = SimpleNamespace(rows_deleted=0, barrier=lambda done: done())
        self.installing = False
        self.milestones = None
        self.applied_index, self.leader_changes, self.slow_applies = 11, 1, 0
        self.database = FakeDatabase()
        self.consensus = self.replica = self
        self.store_observers: list[Any] = []
        self.term, self.commit_index = 3, 12
        self.applier = SimpleNamespace(
            alarms=self.alarms,
            downgrade=SimpleNamespace(target=""),
            lessor=self.lessor,
            prefix_quotas=SimpleNamespace(all=list),
            members=self.members,
        )
        self.quota = SimpleNamespace(bytes=self.config.quota_backend_bytes, replicated=False)
        self.prefix_quotas = SimpleNamespace(quotas=SimpleNamespace(all=list))
        self.histograms = Histograms()
        self.apply_seconds, self.range_seconds = Durations(0.0001, 20), Durations(0.0001, 20)
        self.revision_times = None
        self.scrubber = SimpleNamespace(passes=0, progress=0)
        self.other_members = FakeOtherMembers()
        self.certificates = CertificateExpiry()
        self.log_bytes = lambda: 777
        self.proposals = FakeProposals()
        self.passwords: Any = SimpleNamespace()
        self.transferred: list[int] = []
        none = WatchStatus(0, 0, 0, 0, 0)
        self.watches: Any = SimpleNamespace(store=SimpleNamespace(status=lambda: none))
        self.auth: Any = SimpleNamespace(
            enabled=False, revision=1, store=None, check_keys=lambda caller, keys: None
        )
        self.member_changes = FakeMemberChanges()
        self.space_reports: Any = SimpleNamespace()
        self.space_diagnosis = SimpleNamespace(facts=lambda: {"quota": "100", "in_use": "99"})
        self.held: list[tuple[Any, Any, Any]] = []
        self.asked: list[Any] = []

    @property
    def access(self) -> Any:
        return self.auth

    # -- for the API

    def propose(self, request: Any, done: Any, _caller: Any = None) -> None:
        self._answer(self._apply, request, done)

    def linearizable(self, done: Any) -> None:
        self._answer(lambda _: self.unreadable, None, done)

    async def call(self, method: Any, request: Any, caller: Any = None) -> Any:
        return await wait_for_result(lambda done: method(request, done, caller))

    def read(self, request: RangeRequest | TxnRequest, done: Any, _caller: Any = None) -> None:
        self._answer(
            self._range if isinstance(request, RangeRequest) else self._apply, request, done
        )

    async def ask(self, request: Any, caller: Any = None) -> Any:
        return await self.call(self.propose, request, caller)

    async def transfer_leadership(self, target: int) -> None:
        if self.failure is not None:
            raise self.failure
        self.transferred.append(target)

    def request_id(self) -> int:
        return 77

    # -- for tests

    async def asked_times(self, count: int) -> None:
        """Wait until `count` requests have come in."""
        while len(self.asked) < count:  # noqa: ASYNC110 (no Event: most users have no loop)
            await asyncio.sleep(0)

    def release(self, count: int = 1) -> None:
        for _ in range(count):
            work, request, done = self.held.pop(0)
            done(self._result(work, request))

    def _answer(self, work: Any, request: Any, done: Any) -> None:
        try:
            if isinstance(request, TxnRequest):
                check_txn(request, self.config.max_txn_ops)
            elif request is not None:
                check(request)
        except RequestError as refusal:
            done(refusal)
            return
        self.asked.append(request)
        if self.hold:
            self.held.append((work, request, done))
        else:
            done(self._result(work, request))

    def _result(self, work: Any, request: Any) -> Any:
        if self.failure is not None:
            return self.failure
        try:
            return work(request)
        except (RequestError, Compacted, FutureRevision, NoSpace) as error:
            return error

    # -- a small store

    def _range(self, request: RangeRequest) -> Any:
        if self.unreadable is not None:
            raise self.unreadable
        store = self.store
        if request.revision > store.current_rev:
            raise FutureRevision(request.revision, store.current_rev)
        if 0 < request.revision < store.compact_rev:
            raise Compacted(request.revision, store.compact_rev)
        found = [
            store.keys[key]
            for key in sorted(store.keys)
            if in_range(key, request.key, request.range_end)
        ]
        kvs = [] if request.count_only else found[: request.limit if request.limit > 0 else None]
        more = not request.count_only and len(kvs) < len(found)
        return RangeResponse(store.current_rev, kvs, more, len(found))

    def _apply(self, request: Any) -> Any:
        store = self.store
        revision = store.current_rev
        match request:
            case AlarmRequest():
                alarm = AlarmMember(request.memberID, request.alarm)
                if request.action == AlarmAction.ACTIVATE:
                    self.alarms.raised.append(alarm)
                    return AlarmResponse(revision, [alarm])
                if request.action == AlarmAction.DEACTIVATE:
                    self.alarms.raised.remove(alarm)
                    return AlarmResponse(revision, [alarm])
                return AlarmResponse(revision, self.alarms.get(request.alarm))
            case CompactionRequest():
                if request.revision > revision:
                    raise FutureRevision(request.revision, revision)
                store.compact_rev = request.revision
                return CompactionResponse(revision)
            case LeaseGrantRequest():
                if request.ID in self.lessor.granted:
                    raise LeaseExists
                self.lessor.granted[request.ID] = request.TTL
                return LeaseGrantResponse(revision, request.ID, request.TTL)
            case LeaseRevokeRequest():
                if self.lessor.granted.pop(request.ID, None) is None:
                    raise LeaseNotFound
                return LeaseRevokeResponse(revision)
        return self._write(request, revision + 1)

    def _write(self, request: Any, revision: int) -> Any:
        """Every write takes the revision it is given; a txn runs its `success` branch."""
        store = self.store
        match request:
            case PutRequest():
                old = store.keys.get(request.key)
                store.keys[request.key] = KeyValue(
                    request.key,
                    request.value,
                    old.create_revision if old else revision,
                    revision,
                    old.version + 1 if old else 1,
                    request.lease,
                )
                store.current_rev = revision
                return PutResponse(revision, old if request.prev_kv else None)
            case DeleteRangeRequest():
                keys = [k for k in store.keys if in_range(k, request.key, request.range_end)]
                gone = [store.keys.pop(key) for key in sorted(keys)]
                store.current_rev = revision if gone else store.current_rev
                return DeleteRangeResponse(
                    store.current_rev, len(gone), gone if request.prev_kv else []
                )
            case TxnRequest():
                responses = []
                for op in request.success:
                    if op.request_range is not None:
                        responses.append(self._range(op.request_range))
                    else:
                        one = op.request_put or op.request_delete_range or op.request_txn
                        responses.append(self._write(one, revision))
                return TxnResponse(store.current_rev, True, responses)
        raise AssertionError(f"no such write: {request}")
