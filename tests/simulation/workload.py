"""KV, lease and lock clients, which record their requests and responses in the history.

Clients run outside the members' processes, so they learn of a crash only by timing out. Every
request is unique and sent once; without a response, it was executed at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from esker.node.apply.requests import Caller
from esker.node.apply.txn import is_read_only, is_serializable
from esker.node.member.parts import Parts
from esker.node.replication.validate_txn import check_txn
from esker.node.services.auth import AuthService
from esker.node.services.claims import Claims
from esker.node.services.gate import Gate
from esker.node.services.kv import Kv
from esker.node.services.lease import LeaseService
from esker.node.services.lock import LockService
from esker.node.services.methods import Credentials
from esker.node.services.request_tasks import RequestTasks
from esker.protocol.errors import (
    ApplyError,
    AuthFailed,
    InvalidAuthToken,
    OutcomeUnknown,
    RequestError,
    UserEmpty,
)
from esker.protocol.messages import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LockRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    UnlockRequest,
)
from esker.protocol.rpcs import Access
from tests.grpc_client import End
from tests.simulation.accounts import PASSWORDS, ROOT
from tests.simulation.grpc_channel import METHODS, Channel
from tests.simulation.history import History, Operation
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.swarm import Options

_WIRE_SECONDS = 0.001
_REST_SECONDS = 0.1

Done = Callable[[Any], None]
Method = Callable[[Parts, Done], Any]
Service = Callable[[Parts, Caller, Done], Any]
"""A method of a service, called after the gate has identified the user."""


class ConnectionRefused(Exception):
    """The member is not listening, so the request was never sent."""


class Lost:
    """No response arrived in time."""


LOST = Lost()


class Client:
    """Sends one request at a time, as `user` if authentication is in use.

    It calls the services directly, or over gRPC if it has a `channel`.
    """

    def __init__(
        self,
        cluster: SimCluster,
        history: History,
        random: Random,
        name: str,
        *,
        grpc: bool = False,
    ) -> None:
        self.cluster = cluster
        self.history = history
        self.random = random
        self.name = name
        self.timeout = 2.0
        self.user = ROOT
        self.channel = Channel(random) if grpc else None

    def pick(self) -> SimMember:
        """Pick a random member, like a client with a list of endpoints."""
        return self.random.choice(list(self.cluster.members.values()))

    async def send(
        self,
        member: SimMember,
        name: str,
        request: Any,
        service: Service,
        access: Access = Access.USER,
    ) -> Any:
        """Send a request and record it in the history. Return the response, the error, or LOST.

        If the member rejects the token, the client logs in again before its next request.
        """
        operation = self.history.begin(self.name, member.name, name, request)
        operation.user = self.user
        if access is not Access.PUBLIC:
            operation.token = self.history.tokens.get(self.user, "")
        if self.channel is not None and type(request) in METHODS:
            result = await self.call_over_grpc(self.channel, member, request)
        else:
            result = await self.call(member, _through_gate(operation, service, access))
        if result is LOST or isinstance(result, OutcomeUnknown):
            self.history.journal.note("no response", self.name, operation.number)
        else:
            self.history.end(operation, result)
        if isinstance(result, UserEmpty | InvalidAuthToken):
            await self._log_in(member)
        return result

    async def _log_in(self, member: SimMember) -> None:
        """Log in, trying every password, because it changes during the run."""
        for password in PASSWORDS:
            token = await self.send(
                member,
                "log in",
                password,
                lambda parts, _, done, word=password: member.spawn(
                    lambda: auth_of(parts).log_in(self.user, word), done
                ),
                Access.PUBLIC,
            )
            if isinstance(token, str):
                self.history.tokens[self.user] = token
            if not isinstance(token, AuthFailed):
                return

    async def call(self, member: SimMember, method: Method) -> Any:
        """Send a request without recording it in the history."""
        loop = self.cluster.loop
        future: asyncio.Future[Any] = loop.create_future()
        context = self.cluster.network.context

        def resolve(result: Any) -> None:
            if not future.done():
                future.set_result(result)

        def done(result: Any) -> None:
            loop.call_later(_WIRE_SECONDS, resolve, result, context=context)

        def arrived() -> None:
            if not member.listening:
                done(ConnectionRefused())
            else:
                member.call(serve)

        def serve() -> None:
            try:
                method(member.parts, done)
            except RequestError as error:
                done(error)

        loop.call_later(_WIRE_SECONDS, arrived, context=context)
        try:
            async with asyncio.timeout(self.timeout):
                return await future
        except TimeoutError:
            return LOST

    async def call_over_grpc(self, channel: Channel, member: SimMember, request: Any) -> Any:
        """Send a request over gRPC without recording it in the history."""
        try:
            async with asyncio.timeout(self.timeout):
                result = await channel.call(member, request)
        except TimeoutError:
            return LOST
        if isinstance(result, End):
            return ConnectionRefused() if result.refused else LOST
        return result

    async def random_sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds * 2 * self.random.random())


def _through_gate(operation: Operation, service: Service, access: Access) -> Method:
    """Return the call that a connection would make: identify the user, then invoke the service."""
    credentials = Credentials(operation.token)

    def serve(parts: Parts, done: Done) -> None:
        gate = Gate(parts.consensus, parts.access)

        def record_index(result: Any) -> None:
            operation.applied = parts.consensus.applied_index
            done(result)

        def admitted() -> None:
            try:
                service(parts, gate.admit(access, credentials), record_index)
            except RequestError as error:
                record_index(error)

        if gate.must_catch_up(credentials):
            gate.catch_up(credentials, lambda _: asyncio.get_running_loop().call_soon(admitted))
        else:
            admitted()

    return serve


class KvClient(Client):
    """Puts, reads, deletes, transactions and compactions over a few keys."""

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name, grpc=options.speaks_grpc(name))
        self.timeout = options.client_timeout
        self._think = options.think
        self._keys = [b"k%02d" % number for number in range(options.keys)]
        self._made = 0
        self._revision = 1
        self._known: dict[bytes, tuple[int, int]] = {}
        self.running = True

    async def run(self) -> None:
        random = self.random
        kinds = (self._put, self._get, self._range, self._delete, self._txn, self._read_txn)
        # Writers block while there is no leader, so it takes a read-heavy client to catch stale
        # responses from a deposed one.
        weights = random.choice(((8, 5, 4, 2, 5, 1), (8, 5, 4, 2, 5, 1), (1, 20, 4, 0, 0, 4)))
        while self.running:
            member = self.pick()
            for _ in range(random.randint(1, 10)):
                (kind,) = random.choices(kinds, weights)
                result = await kind(member)
                if isinstance(result, ConnectionRefused | Lost | ApplyError):
                    await self.random_sleep(_REST_SECONDS)
                    break
                self._learn(result)
                await self.random_sleep(self._think)

    def _learn(self, result: Any) -> None:
        self._revision = max(self._revision, getattr(result, "revision", 0))
        for kv in getattr(result, "kvs", ()):
            self._known[kv.key] = kv.mod_revision, kv.version

    # -- operations

    def _put(self, member: SimMember) -> Awaitable[Any]:
        request = self._a_put(self._key())
        return self.send(
            member, "put", request, lambda s, caller, done: _kv(s).put(request, caller, done)
        )

    def _get(self, member: SimMember) -> Awaitable[Any]:
        return self._read(member, self._a_range(self._key(), b""))

    def _range(self, member: SimMember) -> Awaitable[Any]:
        return self._read(member, self._a_range(*self._span()))

    def _read(self, member: SimMember, request: RangeRequest) -> Awaitable[Any]:
        name = "serializable" if request.serializable else "range"
        return self.send(
            member, name, request, lambda s, caller, done: _kv(s).range(request, caller, done)
        )

    def _delete(self, member: SimMember) -> Awaitable[Any]:
        request = self._a_delete()
        return self.send(
            member,
            "delete",
            request,
            lambda s, caller, done: _kv(s).delete_range(request, caller, done),
        )

    def _txn(self, member: SimMember) -> Awaitable[Any]:
        request = self._a_txn(1)
        name = "txn"
        if is_read_only(request):
            name = "serializable txn" if is_serializable(request) else "read txn"
        return self.send(
            member, name, request, lambda s, caller, done: _kv(s).txn(request, caller, done)
        )

    def _read_txn(self, member: SimMember) -> Awaitable[Any]:
        serializable = self.random.random() < 0.3
        ops = [self._a_range(self._key(), b""), self._a_range(*self._span())]
        for each in ops:
            each.serializable, each.revision = serializable, 0
        compare = [self._a_compare()]
        branches = [[RequestOp(request_range=each)] for each in ops]
        request = TxnRequest(compare, *branches)
        name = "serializable txn" if serializable else "read txn"
        return self.send(
            member, name, request, lambda s, caller, done: _kv(s).txn(request, caller, done)
        )

    async def compact(self, member: SimMember, *, physical: bool) -> Any:
        """Compact at some revision that the client has seen."""
        back = self.random.choice((0, 0, 1, 5, 50))
        request = CompactionRequest(max(1, self._revision - back), physical)
        return await self.send(
            member,
            "compact",
            request,
            lambda s, caller, done: _kv(s).compact(request, caller, done),
            Access.ROOT,
        )

    # -- requests: every write has unique contents

    def _unique(self) -> bytes:
        self._made += 1
        return b"%s-%d" % (self.name.encode(), self._made)

    def _key(self) -> bytes:
        return self.random.choice(self._keys)

    def _span(self) -> tuple[bytes, bytes]:
        start, end = sorted((self._key(), self._key()))
        return start, self.random.choice((end + b"\0", b"\0"))

    def _a_put(self, key: bytes) -> PutRequest:
        random = self.random
        value = self._unique() + b"." * random.choice((0, 0, 0, 300))
        put = PutRequest(key, value, prev_kv=random.random() < 0.3)
        if random.random() < 0.1:
            put.ignore_lease = True
        return put

    def _a_range(self, key: bytes, range_end: bytes) -> RangeRequest:
        random = self.random
        request = RangeRequest(key, range_end, serializable=random.random() < 0.3)
        if random.random() < 0.2:
            back = random.choice((-3, 0, 1, 5, 30))
            past = random.choice((self._revision - back, self.history.compacted))
            request.revision = max(1, past)
        if random.random() < 0.2:
            request.limit = random.randint(1, 3)
        if random.random() < 0.2:
            request.sort_order, request.sort_target = random.randint(1, 2), random.randint(0, 4)
        if random.random() < 0.1:
            request.keys_only = True
        elif random.random() < 0.1:
            request.count_only = True
        if random.random() < 0.1:
            request.min_mod_revision = max(1, self._revision - 20)
        return request

    def _a_delete(self) -> DeleteRangeRequest:
        key, end = self._key(), b""
        if self.random.random() < 0.3:
            key, last = sorted((key, self._key()))
            end = last
        # The added part of the range contains no keys. It only makes this request unique.
        end = (end or key) + b"\0" + self._unique()
        return DeleteRangeRequest(key, end, prev_kv=self.random.random() < 0.5)

    def _a_compare(self) -> Compare:
        random = self.random
        key = self._key()
        mod, version = self._known.get(key, (0, 0))
        compare = Compare(random.choice((0, 0, 0, 1, 2, 3)), random.randint(0, 4), key)
        compare.mod_revision = compare.create_revision = mod
        compare.version = version
        compare.value = self._unique()
        if random.random() < 0.2:
            compare.range_end = b"\0"
        return compare if self.channel is None else self._with_one_operand(compare)

    def _with_one_operand(self, compare: Compare) -> Compare:
        """The compare as protobuf can represent it, with only its target's operand.

        The tail of its range contains no keys. The range end only makes this request unique.
        """
        operand = ("version", "create_revision", "mod_revision", "value", "lease")[compare.target]
        return Compare(
            compare.result,
            compare.target,
            compare.key,
            range_end=(b"\xff" if compare.range_end else compare.key + b"\0") + self._unique(),
            **{operand: getattr(compare, operand)},
        )

    def _a_txn(self, depth: int) -> TxnRequest:
        """Draw a random transaction, retrying if it would be rejected for writing a key twice."""
        while True:
            request = TxnRequest(
                [self._a_compare() for _ in range(self.random.randint(1, 2))],
                [self._an_op(depth) for _ in range(self.random.randint(1, 3))],
                [self._an_op(depth) for _ in range(self.random.randint(0, 2))],
            )
            try:
                check_txn(request, 128)
            except RequestError:
                continue
            return request

    def _an_op(self, depth: int) -> RequestOp:
        random = self.random
        kind = random.choice(("put", "put", "put", "range", "delete", "txn"))
        if kind == "txn" and depth < 3:
            return RequestOp(request_txn=self._a_txn(depth + 1))
        if kind == "delete":
            return RequestOp(request_delete_range=self._a_delete())
        if kind == "range":
            return RequestOp(request_range=self._a_range(*self._span()))
        return RequestOp(request_put=self._a_put(self._key()))


class LeaseClient(Client):
    """Grants leases, attaches keys, keeps them alive for a while, then revokes or abandons them."""

    ttls = (2, 2, 4)

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name, grpc=options.speaks_grpc(name))
        self.timeout = options.client_timeout
        self._made = 0
        self.running = True

    async def run(self) -> None:
        while self.running:
            granted = await self.grant(self.pick(), self.random.choice(self.ttls))
            if isinstance(granted, LeaseGrantResponse):
                await self._use(granted)
            await self.random_sleep(_REST_SECONDS)

    async def grant(self, member: SimMember, ttl: int) -> Any:
        """Grant a lease with a previously unused ID."""
        self._made += 1
        number = (int.from_bytes(self.name.encode()) << 20) + self._made
        request = LeaseGrantRequest(ttl, number)
        return await self.send(
            member, "grant", request, lambda s, caller, done: _lease(s).grant(request, caller, done)
        )

    async def _use(self, lease: LeaseGrantResponse) -> None:
        random = self.random
        for number in range(random.randint(0, 3)):
            key = b"l/%s/%d" % (self.name.encode(), number % 2)
            value = b"%d-%d" % (lease.ID, number)
            put = PutRequest(key, value, lease.ID)
            if random.random() < 0.3:
                # This keeps the key's current lease, if the key exists.
                put = PutRequest(key, value, ignore_lease=True)
            await self.send(
                self.pick(), "put", put, lambda s, caller, done, p=put: _kv(s).put(p, caller, done)
            )
        renewals = random.choice((0, 1, 3, 6))
        for _ in range(renewals):
            if not self.running:
                return
            await self.random_sleep(lease.TTL / 3)
            if await self.renew(self.pick(), lease.ID) == 0:
                return
        if random.random() < 0.4:
            revoke = LeaseRevokeRequest(lease.ID)
            await self.send(
                self.pick(),
                "revoke",
                revoke,
                lambda s, caller, done: _lease(s).revoke(revoke, caller, done),
            )

    async def renew(self, member: SimMember, number: int) -> Any:
        """Renew a lease. Returns the TTL, 0, an error, or LOST."""
        operation = self.history.begin(self.name, member.name, "renew", number)
        if self.channel is not None:
            request = LeaseKeepAliveRequest(number)
            result = await self.call_over_grpc(self.channel, member, request)
            result = getattr(result, "TTL", result)
            if isinstance(result, int):
                self.history.end(operation, result)
            return result

        def method(parts: Parts, done: Done) -> None:
            ttl = parts.leases.clock.renew_now(number)
            if ttl is not None:
                done(ttl)
            else:
                member.spawn(lambda: parts.leases.renew([number]), done)

        result = await self.call(member, method)
        ttl = result[0] if isinstance(result, list) else result
        if isinstance(ttl, int):
            self.history.end(operation, ttl)
        return ttl


class Locker(LeaseClient):
    """Acquires a lock with its own lease, holds it briefly, and releases it."""

    ttls = (4,)

    async def run(self) -> None:
        self.timeout = 4.0
        await super().run()

    async def _use(self, lease: LeaseGrantResponse) -> None:
        lock = LockRequest(b"lock", lease.ID)
        held = await self._spawned(
            self.pick(), "lock", lock, lambda parts, caller: _lock(parts).lock(lock, caller)
        )
        key = getattr(held, "key", None)
        if key is None:
            return
        await self.random_sleep(_REST_SECONDS)
        unlock = UnlockRequest(key)
        await self._spawned(
            self.pick(), "unlock", unlock, lambda parts, caller: _lock(parts).unlock(unlock, caller)
        )

    def _spawned(self, member: SimMember, name: str, request: Any, method: Any) -> Awaitable[Any]:
        return self.send(
            member,
            name,
            request,
            lambda parts, caller, done: member.spawn(lambda: method(parts, caller), done),
        )


def _kv(parts: Parts) -> Kv:
    return Kv(parts.consensus, parts.reader, parts.replica.compactor)


def _revision(parts: Parts) -> Callable[[], int]:
    return lambda: parts.replica.store.current_rev


def _lease(parts: Parts) -> LeaseService:
    return LeaseService(
        parts.consensus,
        _revision(parts),
        parts.access,
        parts.replica.applier.lessor,
        parts.leases,
        checkpoint=RequestTasks(parts.scheduler).checkpoint,
    )


def _lock(parts: Parts) -> LockService:
    kv = _kv(parts)
    return LockService(Claims(parts.consensus, kv, parts.watches))


def auth_of(parts: Parts) -> AuthService:
    """The auth service of a member."""
    return AuthService(
        parts.consensus,
        _revision(parts),
        parts.access,
        parts.passwords,
        RequestTasks(parts.scheduler).checkpoint,
    )
