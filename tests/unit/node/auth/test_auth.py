"""Logging in, and requests that race with changes to users and roles."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from functools import partial
from itertools import product
from typing import Any

import bcrypt
import pytest

from esker.node.api.log_messages import UserAddRequest
from esker.node.apply.requests import CLUSTER, Identity
from esker.node.auth import passwords
from esker.node.auth.passwords import Passwords
from esker.node.server.sniffer import Sniffer
from esker.protocol import errors
from esker.protocol import messages as m
from esker.protocol.errors import InvalidArgument
from tests.unit.node.lone_member import LoneMember

ROOT_PASSWORD, ALICE_PASSWORD = "r00t-secret", "alice-secret"


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    """Authentication is on; alice may read and write `a`, bob has no password."""
    member = LoneMember()
    await member.start()
    for path, body in (
        ("user/add", {"name": "root", "password": ROOT_PASSWORD}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("user/add", {"name": "alice", "password": ALICE_PASSWORD}),
        ("user/add", {"name": "bob", "options": {"no_password": True}}),
        ("role/add", {"name": "a"}),
        ("role/grant", {"name": "a", "perm": {"permType": "READWRITE", "key": "YQ=="}}),
        ("user/grant", {"user": "alice", "role": "a"}),
        ("enable", {}),
    ):
        assert (await member.ask("/auth/" + path, body))[0] == 200
    yield member
    await member.stop()


async def authenticate(member: LoneMember, name: str, password: str) -> tuple[int, str]:
    """Return the status, and the token or the error message."""
    status, body = await member.ask("/auth/authenticate", {"name": name, "password": password})
    return status, body.get("token") or body["message"]


FAILED = (400, "etcdserver: authentication failed, invalid user ID or password")


async def test_wrong_names_and_passwords(member: LoneMember) -> None:
    for name, password in (
        ("alice", "wrong"),
        ("alice", ""),
        ("nobody", ""),
        ("alice", ALICE_PASSWORD + "x" * 100),
        ("n" * 300, "x"),
    ):
        assert await authenticate(member, name, password) == FAILED, (name, password)
    no_password = "auth: authentication failed, password was given for no password user"
    assert await authenticate(member, "bob", "") == (500, no_password)


def changing_meanwhile(member: LoneMember, *changes: Any) -> None:
    """Apply one of these changes during each of the next password checks."""
    matches = member.parts.passwords.matches
    left = list(changes)

    async def slow(password: str, hashed: bytes) -> bool:
        same = await matches(password, hashed)
        if left:
            await member.change(left.pop(0))
        return same

    member.parts.passwords.matches = slow  # type: ignore[method-assign]


async def test_login_fails_if_the_user_is_deleted_meanwhile(member: LoneMember) -> None:
    changing_meanwhile(member, m.AuthUserDeleteRequest("alice"))
    assert await authenticate(member, "alice", ALICE_PASSWORD) == FAILED


async def test_change_between_password_check_and_apply_is_detected(member: LoneMember) -> None:
    """The login entry is proposed before the change, but is applied after it."""
    propose = member.driver.propose
    changes = [m.AuthRoleAddRequest("b")]
    running = []

    def later(data: bytes, request_id: int) -> None:
        if changes and data[0] & 0x7F == 13:
            running.append(asyncio.ensure_future(member.change(changes.pop())))
            asyncio.get_running_loop().call_later(0.02, propose, data, request_id)
        else:
            propose(data, request_id)

    member.driver.propose = later  # type: ignore[method-assign]
    status, token = await authenticate(member, "alice", ALICE_PASSWORD)
    assert status == 200
    assert changes == []
    assert member.auth.identify(token, "").user == "alice"


async def test_an_empty_new_password_locks_the_user_out(member: LoneMember) -> None:
    token = await member.record_login("root")
    for password, expected in (("", FAILED[0]), ("new", 200)):
        body = {"name": "alice", "password": password}
        assert (await member.ask("/auth/user/changepw", body, token))[0] == 200
        assert (await authenticate(member, "alice", password))[0] == expected


async def test_client_may_supply_a_password_hash(member: LoneMember) -> None:
    token = await member.record_login("root")
    hashed = b64encode(bcrypt.hashpw(b"brought", bcrypt.gensalt(4))).decode()
    body = {"name": "carol", "hashedPassword": hashed}
    assert (await member.ask("/auth/user/add", body, token))[0] == 200
    assert (await authenticate(member, "carol", "brought"))[0] == 200
    costly = b64encode(b"$2b$31$" + b"a" * 53).decode()
    for text in ("%%%", "YQ==", "é", costly, hashed[:-4]):
        body = {"name": "dave", "hashedPassword": text}
        assert (await member.ask("/auth/user/add", body, token))[0] == 400


async def test_a_password_that_bcrypt_would_truncate_is_rejected(member: LoneMember) -> None:
    token = await member.record_login("root")
    for path, name in (("/auth/user/add", "new"), ("/auth/user/changepw", "alice")):
        status, response = await member.ask(path, {"name": name, "password": "é" * 37}, token)
        assert status == 400 and "72 bytes" in response["message"]


# -- identifying clients


async def test_a_user_may_read_their_own_role(member: LoneMember) -> None:
    _, role = await member.ask("/auth/role/get", {"role": "a"}, await member.record_login("alice"))
    assert role["perm"] == [{"permType": "READWRITE", "key": "YQ=="}]


async def test_headers_that_carry_a_token(member: LoneMember) -> None:
    token = await member.record_login("root")
    for header, scheme in product(("Authorization", "Grpc_Metadata_Token"), ("", "Bearer ")):
        status, users = await member.ask("/auth/user/list", {}, **{header: scheme + token})
        assert (status, users["users"]) == (200, ["alice", "bob", "root"])
        assert (await member.ask("/auth/user/list", {}, **{header: scheme + "bogus.1"}))[0] == 401


async def test_certificate_identifies_its_user(member: LoneMember) -> None:
    auth = member.auth
    assert auth.identify("", "bob") == Identity("bob", auth.revision)
    with pytest.raises(errors.PermissionDenied):
        auth.identify("", "mallory")
    with pytest.raises(errors.PermissionDenied):
        auth.identify("", "x" * 1000)
    with pytest.raises(errors.InvalidAuthToken):
        auth.identify("bogus", "bob")
    with pytest.raises(errors.UserEmpty):
        auth.identify("", "")


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ({}, 200),
        ({"Origin": "http://x"}, 200),  # The member's own origin.
        ({"Origin": "http://console"}, 200),
        ({"Origin": "http://evil"}, 400),
    ],
)
async def test_web_page_cannot_use_the_browsers_certificate(
    origin: dict[str, str], status: int
) -> None:
    member = LoneMember(cors=("*", "http://console"))
    connect = partial(Sniffer, member.client_port.http.clients, lambda _: "root")
    listener = await asyncio.get_running_loop().create_server(connect, "127.0.0.1", 0)
    member.address = listener.sockets[0].getsockname()
    await member.change(
        UserAddRequest("root"), m.AuthUserGrantRoleRequest("root", "root"), m.AuthEnableRequest()
    )
    assert (await member.ask("/kv/put", {"key": "aw=="}, **origin))[0] == status
    assert (await member.ask("/auth/user/list", {}, **origin))[0] == status
    assert len(member.parts.replica.store.view().range(b"k").kvs) == (status == 200)
    listener.close()
    await member.stop()


async def test_checked_keys(member: LoneMember) -> None:
    auth = member.auth
    caller = auth.identify(await member.record_login("alice"), "")
    auth.check_keys(caller, [b"a", b"a"])
    auth.check_keys(CLUSTER, [b"z"])
    with pytest.raises(errors.PermissionDenied):
        auth.check_keys(caller, [b"a", b"z"])
    with pytest.raises(errors.UserEmpty):
        auth.check_keys(None, [])
    with pytest.raises(errors.AuthOldRevision):
        auth.check_keys(caller._replace(revision=1), [b"a"])
    await member.change(m.AuthDisableRequest())
    auth.check_keys(None, [b"z"])


async def test_lease_permission_check_is_cached(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    auth, lessor = member.auth, member.parts.replica.applier.lessor
    caller = auth.identify(await member.record_login("alice"), "")
    await member.change(m.LeaseGrantRequest(60, 7), m.PutRequest(b"a", lease=7))
    attached, looks = lessor.attached, list[int]()
    monkeypatch.setattr(lessor, "attached", lambda lease: looks.append(lease) or attached(lease))
    for _ in range(200):
        auth.check_lease(caller, 7)
    assert looks == [7]


# -- reads, which bypass the log


async def wait_for_result(ask: Callable[..., None], request: Any, caller: Identity | None) -> Any:
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    ask(request, future.set_result, caller)
    return await future


READS = [
    m.RangeRequest(b"a"),
    m.RangeRequest(b"a", serializable=True),
    m.TxnRequest(success=[m.RequestOp(request_range=m.RangeRequest(b"a"))]),
    m.TxnRequest(success=[m.RequestOp(request_range=m.RangeRequest(b"a", serializable=True))]),
]


@pytest.mark.parametrize("request_", READS)
async def test_read_is_authorized_when_it_executes(member: LoneMember, request_: Any) -> None:
    parts = member.parts
    ask = parts.reader.read
    caller = member.auth.identify(await member.record_login("alice"), "")
    assert (await wait_for_result(ask, request_, caller)).revision == 1
    assert isinstance(await wait_for_result(ask, request_, None), errors.UserEmpty)
    await member.change(m.AuthRoleAddRequest("b"))
    assert (await wait_for_result(ask, request_, caller)).revision == 1, "the token outlives it"
    await member.change(m.AuthUserRevokeRoleRequest("alice", "a"))
    assert isinstance(await wait_for_result(ask, request_, caller), errors.PermissionDenied)
    await member.change(m.AuthUserDeleteRequest("alice"))
    assert isinstance(await wait_for_result(ask, request_, caller), errors.AuthOldRevision)


@pytest.mark.parametrize("user", ["alice", None])
async def test_long_read_fails_if_its_permission_ends(
    member: LoneMember, user: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client without a user loses it when authentication is enabled."""
    grant = m.AuthRoleGrantPermissionRequest("a", m.Permission(m.PermissionType.READ, b"a", b"\0"))
    await member.change(grant if user else m.AuthDisableRequest())
    await member.change(*(m.PutRequest(b"b%d" % number) for number in range(50)))
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 300)
    caller = Identity(user, member.auth.revision) if user else None
    request = m.RangeRequest(b"a", b"\0", serializable=True)
    assert (await wait_for_result(member.parts.reader.read, request, caller)).count == 50
    reading = asyncio.ensure_future(wait_for_result(member.parts.reader.read, request, caller))
    await asyncio.sleep(0)
    revoke = m.AuthRoleRevokePermissionRequest("a", b"a", b"\0")
    await member.change(revoke if user else m.AuthEnableRequest())
    assert isinstance(await reading, errors.AuthOldRevision)


async def test_read_started_before_auth_was_enabled_is_rejected(member: LoneMember) -> None:
    await member.change(m.AuthDisableRequest())
    member.driver.confirms = False
    reading = asyncio.ensure_future(
        wait_for_result(member.parts.reader.read, m.RangeRequest(b"a"), None)
    )
    await asyncio.sleep(0)
    await member.change(m.AuthEnableRequest())
    member.driver.confirm()
    assert isinstance(await reading, errors.UserEmpty)


# -- changes


async def test_a_put_that_a_role_change_overtakes_is_proposed_again(member: LoneMember) -> None:
    parts = member.parts
    caller = member.auth.identify(await member.record_login("alice"), "")
    await member.change(m.AuthRoleAddRequest("b"))
    response = await parts.consensus.ask(m.PutRequest(b"a", b"1"), caller)
    assert response.revision == 2
    with pytest.raises(errors.PermissionDenied):
        await parts.consensus.ask(m.PutRequest(b"z", b"1"), caller)
    await member.change(m.AuthUserDeleteRequest("alice"))
    with pytest.raises(errors.AuthOldRevision):
        await parts.consensus.ask(m.PutRequest(b"a", b"2"), caller)
    assert parts.replica.store.current_rev == 2


def test_passwords_are_hidden_in_messages() -> None:
    for message in (
        m.AuthenticateRequest("alice", ALICE_PASSWORD),
        m.AuthUserAddRequest("alice", ALICE_PASSWORD, None, "hash-secret"),
    ):
        assert "secret" not in repr(message)
        assert "alice" in repr(message)


# -- bcrypt in threads


async def test_invalid_hash_matches_nothing() -> None:
    worker = Passwords(4)
    for hashed in (b"", b"$2b$99$" + b"a" * 53, b"$2b$04$" + b"~" * 53, b"junk"):
        assert not await worker.matches("", hashed)
    worker.close()


@pytest.mark.parametrize("cost", ["03", "17", "xx"])
async def test_hashes_from_clients_are_checked(cost: str) -> None:
    worker = Passwords(4)
    worker.check_client_hash(b"$2y$16$" + b"a" * 53)
    with pytest.raises(InvalidArgument, match="cost 4 to 16"):
        worker.check_client_hash(b"$2b$" + cost.encode() + b"$" + b"a" * 53)
    worker.close()


async def test_unknown_users_take_as_long_as_known_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same work: one comparison with a hash of the same cost."""
    costs = []

    def checkpw(password: bytes, hashed: bytes) -> bool:
        costs.append(hashed[:7])
        return False

    worker = Passwords(5)
    hashed = await worker.hash("p")
    monkeypatch.setattr(passwords.bcrypt, "checkpw", checkpw)
    for against in (hashed, b""):
        for password in ("x", "x" * 73):
            await worker.matches(password, against)
    assert costs == [b"$2b$05$"] * 4
    worker.close()


async def test_long_password_is_not_truncated() -> None:
    worker = Passwords(4)
    longest = await worker.hash("x" * 72)
    assert await worker.matches("x" * 72, longest)
    assert not await worker.matches("x" * 73, longest)
    with pytest.raises(InvalidArgument, match="72 bytes"):
        await worker.hash("é" * 37)
    worker.close()
