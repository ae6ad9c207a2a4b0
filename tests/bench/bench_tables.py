"""Requests that concern very many leases, users, roles, permissions or watchers, and how long each
holds a member's event loop.

    python -m tests.bench.bench_tables [count] [words in the name]

This continues `tests/bench/bench_requests.py`, which explains the columns and the goal of 50 ms.
The member has `count` of each: leases, keys (half of them of one lease), users, roles, and roles of
one user. Another user has nearly as many permissions as the limit allows.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator

import grpc
import uvloop

from esker.node.api.log_messages import AuthTokenRequest
from esker.node.api.messages import (
    AuthEnableRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    LeaseTimeToLiveRequest,
    Permission,
    PermissionType,
)
from esker.node.apply.auth_store import PERMISSIONS_MAX, AuthRole, User
from esker.node.auth.tokens import digest_of, new_token_secret
from esker.node.codec.protobuf import writer
from tests.bench.bench_pauses import Heart
from tests.bench.bench_requests import EVERYTHING, LEASE, Bench, Case, b64, case, read_all
from tests.bench.bench_store import environment

COUNT = 100_000
WATCHERS = 60_000
HASH = b"$2b$10$" + b"a" * 53
KEY = {"key": b64(b"k/1")}
GRPC = "gRPC "


def permission(number: int) -> Permission:
    return Permission(PermissionType.READWRITE, b"p/%d" % number)


def digit_range(digit: int) -> Permission:
    """Return the permission for the keys whose number starts with `digit`.

    The ranges are not adjacent, so a member must look up every key of the lease.
    """
    return Permission(PermissionType.READWRITE, b"k/%d" % digit, b"k/%d:" % digit)


def without_login() -> Iterator[Case]:
    keys = writer(LeaseTimeToLiveRequest)(LeaseTimeToLiveRequest(LEASE, True))
    yield case(GRPC + "lease: list", "Lease/LeaseLeases", b"")
    yield case(GRPC + "lease: keys", "Lease/LeaseTimeToLive", keys)
    yield case(GRPC + "user: list", "Auth/UserList", b"")
    yield case(GRPC + "role: list", "Auth/RoleList", b"")
    yield case("lease: list", "lease/leases", {})
    yield case("lease: keys", "lease/timetolive", {"ID": LEASE, "keys": True})
    yield case("user: list", "auth/user/list", {})
    yield case("user: get, all roles", "auth/user/get", {"name": "rich"})
    yield case("role: list", "auth/role/list", {})
    yield case("role: get, all permissions", "auth/role/get", {"role": "wide"})
    yield case("user: grant one more role", "auth/user/grant", {"user": "rich", "role": "wide"})
    yield case("user: revoke a role", "auth/user/revoke", {"name": "rich", "role": "wide"})
    yield case("user: delete", "auth/user/delete", {"name": "rich"})
    granted = {"key": b64(b"other"), "permType": "READ"}
    yield case("role: grant a permission", "auth/role/grant", {"name": "wide", "perm": granted})
    shared = {"name": "common", "perm": granted}
    yield case("role: grant, all users have it", "auth/role/grant", shared)
    revoked = {"role": "wide", "key": granted["key"]}
    yield case("role: revoke a permission", "auth/role/revoke", revoked)
    yield case("role: delete, all users have it", "auth/role/delete", {"role": "common"})
    yield case("election: 100,000 candidates", "election/leader", {"name": b64(b"k")})
    yield case("txn: 10 compares of all keys", "kv/txn", {"compare": [ALL_EXIST] * 10})
    urls = [f"http://10.0.{n >> 8}.{n & 255}:2380" for n in range(15_000)]
    yield case("member: add, 15,000 URLs", "cluster/member/add", {"peerURLs": urls})
    yield case("compaction", "kv/compaction", {"revision": 700})
    yield case("hash", "maintenance/hash", {})
    yield case("hash of the history", "maintenance/hashkv", {})
    yield case("snapshot", "maintenance/snapshot", {})
    yield case("defragment", "maintenance/defragment", {})


ALL_EXIST = {"target": "VERSION", "result": "GREATER", **EVERYTHING}


def with_login() -> Iterator[Case]:
    yield case("login: first read", "kv/range", KEY)
    yield case("login: second read", "kv/range", KEY)
    yield case("login: lease list", "lease/leases", {})
    yield case("login: lease keys", "lease/timetolive", {"ID": LEASE, "keys": True})
    yield case("login: put with a lease", "kv/put", {**KEY, "lease": LEASE})


class TablesBench(Bench):
    async def measure_all(self, keys: int, wanted: str) -> None:
        """Measure all cases, as the user `wide` when logged in."""
        self._fill_tables(keys)
        for each in without_login():
            if wanted in each.name:
                await self._measure(each)
        if wanted in "a new leader":
            await self._measure_election()
        if wanted in "login":
            await self._propose(AuthEnableRequest())
            await self._log_in("wide")
            for each in with_login():
                await self._measure(each)
            await self._measure_watchers()

    def _fill_tables(self, count: int) -> None:
        """Write the rows directly, because 400,000 requests would take minutes."""
        replica = self.member.parts.replica
        lessor, auth = replica.applier.lessor, replica.applier.auth
        replica.backend.begin_entries()
        roles = [f"r{number:06}" for number in range(count)]
        for number, role in enumerate(roles):
            lessor.grant(1000 + number, 100_000 + number * 7919 % count)
            auth._put_role(role, AuthRole())
            auth._put_user(f"u{number:06}", User(HASH, ("common",)))
        # A read-only permission makes the member merge the others twice: for reads and for writes.
        permissions = [
            Permission(PermissionType.READ, b"a"),
            *map(digit_range, range(10)),
            *sorted(map(permission, range(PERMISSIONS_MAX - 15)), key=lambda each: each.key),
        ]
        auth._put_role("common", AuthRole((permission(1),)))
        auth._put_role("wide", AuthRole(tuple(permissions)))
        auth._put_user("rich", User(HASH, tuple(roles)))
        auth._put_user("wide", User(HASH, ("wide",)))
        auth._put_user("root", User(HASH, ("root",)))
        replica.backend.end_entries(*replica.backend.applied())

    async def _log_in(self, user: str) -> None:
        letters = new_token_secret()
        request = AuthTokenRequest(user, digest_of(letters), self.member.parts.access.revision)
        response = await self.member.parts.consensus.ask(request)
        self.token = f"{letters}.{response.index}"

    async def _measure_election(self) -> None:
        """Measure how a newly elected leader takes over the leases."""
        clock, term = self.member.parts.leases.clock, self.member.parts.consensus.term
        heart = Heart()
        await asyncio.sleep(0.01)
        clock.role_changed(False, term)
        clock.role_changed(True, term)
        clock.term_applied(term)
        while not clock.expiry.leading:  # noqa: ASYNC110 (the loop only has to go round)
            await asyncio.sleep(0)
        pauses = heart.stop()
        took = pauses.seconds * 1e3
        print(f"{'a new leader':<42}{took:>8.0f}{pauses.cpu_ms:>8.1f}{pauses.gap_ms:>8.1f}")

    async def _measure_watchers(self) -> None:
        """Measure a change to a role whose user has a very large number of watchers."""
        create = json.dumps({"create_request": KEY}).encode()
        status = self.member.parts.watches.store.status
        with await asyncio.to_thread(self._open_watch, create * WATCHERS) as connection:
            threading.Thread(target=read_all, args=(connection,), daemon=True).start()
            while status().watchers < WATCHERS:  # noqa: ASYNC110 (another thread asks for them)
                await asyncio.sleep(0.1)
            for name, change in (
                ("change of the role", AuthRoleGrantPermissionRequest("wide", permission(-1))),
                ("they lose the right", AuthRoleRevokePermissionRequest("wide", b"k/1", b"k/1:")),
            ):
                heart = Heart()
                await self._propose(change)
                await asyncio.sleep(3)
                pauses = heart.stop()
                title = f"{WATCHERS:,} watchers: {name}"
                print(f"{title:<50}{pauses.cpu_ms:>8.1f}{pauses.gap_ms:>8.1f}")
            connection.shutdown(socket.SHUT_RDWR)

    def _ask(self, case: Case) -> tuple[int, int]:
        if not case.name.startswith(GRPC):
            return super()._ask(case)
        any_size = [("grpc.max_receive_message_length", -1)]
        with grpc.insecure_channel(f"127.0.0.1:{self.port}", any_size) as channel:
            return 0, len(channel.unary_unary("/etcdserverpb." + case.path)(case.body))


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else COUNT
    print(f"{environment()}, {count:,} of each\n")
    with tempfile.TemporaryDirectory() as directory:
        uvloop.run(TablesBench(directory).run(count, " ".join(sys.argv[2:])))


if __name__ == "__main__":
    main()
