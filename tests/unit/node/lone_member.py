"""A whole member without raft: a proposal is committed in the next loop iteration.

Everything between a client's bytes and the applied entry is real: HTTP server, gate, services,
consensus, apply module, and a store over a backend in memory.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections import deque
from collections.abc import AsyncIterator
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Self, TypeVar

from esker.mvcc.backend import BackendSize
from esker.node.api.log_messages import AuthTokenRequest
from esker.node.apply.requests import CLUSTER, Identity, Request
from esker.node.auth.tokens import digest_of, new_token_secret
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import MemberIdentity
from esker.node.kv.watches import Watches
from esker.node.member.client_port import new_client_port
from esker.node.member.parts import Parts
from esker.node.net.peer_rpc import PeerRpc
from esker.node.replication.proposals import Proposals
from esker.node.replication.replica import Replica
from esker.node.runtime.feature import Feature
from esker.node.runtime.histograms import Histograms
from esker.node.runtime.scheduler import Scheduler
from esker.node.storage.compactor import Compactor
from esker.protocol.errors import MemberNotFound, NotLeader
from esker.protocol.messages import Member
from esker.raft.core.kinds import Role
from esker.raft.core.types import SoftState
from esker.raft.driver.interface import Driver
from esker.raft.driver.state_machine import CommittedEntry
from tests.unit.node.apply_fixture import Machine

# A member imports this in a thread. Under pytest that can be slow, and it would run pytest's import
# hook concurrently with the test, so import it up front.
import_module("esker.node.server.http.over_http1")

MEMBER = 5
TERM = 2

F = TypeVar("F", bound=Feature)


class LoneDriver(Driver):
    """The driver of a cluster that commits immediately."""

    term, leader, is_leader, commit_index = TERM, MEMBER, True, 0

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self.call_soon = self._loop.call_soon
        self.awaits_snapshot = bool
        self.late_ticks = 0
        self.wal_seconds = 0.0
        self.wal = SimpleNamespace(longest_wait=lambda since, until: self.wal_seconds)
        self.failed: list[BaseException] = []
        self.applies = self.confirms = True
        self._begun = False
        self._reads: list[int] = []
        self._committed: deque[CommittedEntry] = deque()

    def propose(self, data: bytes, _request_id: int) -> None:
        self.propose_now(data)

    def unapplied(self) -> list[bytes]:
        return [entry.data for entry in self._committed]

    def propose_now(self, data: bytes) -> None:
        self.commit_index += 1
        request = self._replica.decode(data)
        self._committed.append(CommittedEntry(self.commit_index, TERM, data, request))
        if len(self._committed) == 1:
            self._loop.call_soon(self.apply)

    def apply(self) -> None:
        """Execute entries until one is finished only in part. With `applies` False they wait."""
        try:
            while self._committed and self.applies:
                batch = [self._committed[0]] if self._begun else list(self._committed)
                done = self._replica.apply(batch)
                for _ in range(done):
                    self._committed.popleft()
                self._begun = done < len(batch)
                if self._begun:
                    self._loop.call_soon(self.apply)
                    return
        except BaseException as error:
            self.failed.append(error)
            raise

    def resume(self) -> None:
        """Apply the entries that have waited while `applies` was False, and all later ones."""
        self.applies = True
        self.apply()

    def read_index(self, token: int) -> None:
        """Confirm a read in the next loop iteration. With `confirms` False, `confirm` does it."""
        self._reads.append(token)
        if self.confirms:
            self._loop.call_soon(self.confirm)

    def confirm(self) -> None:
        reads, self._reads = self._reads, []
        for token in reads:
            self._replica.read_ready(token, self.commit_index)

    def fail(self, error: BaseException) -> None:
        self.failed.append(error)


class LoneMember:
    """`parts` behind `client_port`, which listens on `address` once it has started."""

    def __init__(self, audit_file: Any = None, **settings: Any) -> None:
        machine, histograms = Machine(), Histograms()
        backend: Any = machine.backend
        backend.info = lambda: SimpleNamespace(readers=0, rebuilding="")
        proposals = Proposals(MEMBER, first_id=1)
        replica = Replica(
            backend=backend,
            applier=machine.applier,
            proposals=proposals,
            compactor=Compactor(
                backend,
                batch_rows=1000,
                pause_seconds=0.01,
                histograms=histograms,
                hit=lambda name: None,
            ),
            copy_state=lambda: None,
            hit=lambda name: None,
        )
        self.driver: Any = LoneDriver(replica)
        transport: Any = SimpleNamespace(counters={})
        self.peer_rpc = PeerRpc(transport)
        elsewhere: Any = _Elsewhere()
        loop = asyncio.get_running_loop()
        scheduler = Scheduler(loop.call_soon, loop.time)
        self.parts = Parts(
            NodeConfig(bcrypt_cost=4, **settings),
            MemberIdentity(MEMBER, 17, "", []),
            backend=backend,
            replica=replica,
            watches=Watches(replica, scheduler=scheduler),
            driver=self.driver,
            transport=transport,
            peer_rpc=self.peer_rpc,
            histograms=histograms,
            log_bytes=lambda: 0,
            first_token=1,
        )
        self.parts.database = self.parts.member_changes = self.parts.space_reports = elsewhere
        replica.role_changed(SoftState(leader=MEMBER, role=Role.LEADER), TERM)
        self.auth = self.parts.access
        self.client_port = new_client_port(self.parts, audit_file)
        self.counters = self.client_port.calls.counters
        self.methods = {method.rpc.name: method for method in self.counters.methods}
        self.address = ("", 0)

    def feature(self, kind: type[F]) -> F:
        return next(each for each in self.parts.features if isinstance(each, kind))

    def set_members(self, *members: Member) -> None:
        """Give the cluster a member list. Without this, it is empty."""
        self.parts.replica.applier.members.bootstrap(members)

    def set_snapshot(self, data: bytes) -> asyncio.Event:
        """Make `data` the next snapshot. The event is set once the member has closed it."""
        closed = asyncio.Event()

        async def snapshot() -> AsyncIterator[tuple[bytes, int]]:
            try:
                yield data[:40_000], len(data[40_000:])
                yield data[40_000:], 0
                yield hashlib.sha256(data).digest(), 0
            finally:
                closed.set()

        self.parts.database.snapshot = snapshot
        return closed

    async def start(self) -> None:
        (self.address,) = await self.client_port.start(["http://127.0.0.1:0"])

    async def stop(self) -> None:
        self.parts.stop()
        await self.client_port.stop(0.0)
        assert self.driver.failed == []

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def change(self, *requests: Request, caller: Identity = CLUSTER) -> None:
        """Apply requests that are not rejected."""
        for request in requests:
            await self.parts.consensus.ask(request, caller)

    async def record_login(self, user: str) -> str:
        """A token of `user`, without their password."""
        letters = new_token_secret()
        request = AuthTokenRequest(user, digest_of(letters), self.auth.revision)
        response = await self.parts.consensus.ask(request)
        return f"{letters}.{response.index}"

    async def ask(self, path: str, body: Any = None, token: str = "", **headers: str) -> Any:
        """(status, JSON) of one call; of a stream its first message."""
        raw = json.dumps(body or {}).encode()
        lines = [f"POST /v3{path} HTTP/1.1", "Host: x", f"Content-Length: {len(raw)}"]
        lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
        if token:
            lines.append(f"Authorization: {token}")
        reader, writer = await asyncio.open_connection(*self.address)
        try:
            writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + raw)
            async with asyncio.timeout(5):
                return await _first(reader)
        finally:
            writer.close()


async def _first(reader: asyncio.StreamReader) -> tuple[int, Any]:
    head = await reader.readuntil(b"\r\n\r\n")
    status = int(head.split(b" ", 2)[1])
    if b"transfer-encoding: chunked" not in head.lower():
        names = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:-2])
        return status, json.loads(await reader.readexactly(int(names[b"content-length"])))
    body = b""
    while not body.endswith(b"\n") and (size := int(await reader.readline(), 16)):
        body += await reader.readexactly(size)
        await reader.readline()
    return status, json.loads(body)


class _Elsewhere:
    """Replaces the work on files and members, which a lone member does not have. Each call
    fails, except the query for the database size.
    """

    def size(self) -> BackendSize:
        return BackendSize(4096, 4096)

    async def _no_member(self, *_arguments: object, **_options: object) -> None:
        raise MemberNotFound

    async def _not_here(self, *_arguments: object, **_options: object) -> None:
        raise NotLeader

    add = remove = update = promote = _no_member
    defragment = hash = hash_kv = report = transfer_leadership = _not_here

    def snapshot(self) -> None:
        raise NotLeader
