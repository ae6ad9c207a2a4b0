"""`esker.client` against real members, esker's and etcd's."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import esker
from esker import client
from esker.client import Client, EventType, op, rpcs
from esker.client import messages as m
from esker.client.transport.channel import Channel
from tests.cluster.client.programs import PATIENCE, forever, until_queued
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import Programs, on_each_server, started
from tests.cluster.harness import Cluster, Member
from tests.waiting import wait_until

pytestmark = on_each_server


@pytest.fixture
def three(server: Programs, new_cluster: NewCluster) -> Cluster:
    return started(new_cluster(3), server)


@pytest.mark.gate
async def test_keys_and_transactions(kv: Client) -> None:
    first = await kv.put("color", "red")
    second = await kv.put("color", b"\xff", prev_kv=True)
    assert second.prev_kv == await kv.get("color", revision=first.revision)
    assert second.header.cluster_id and second.header.revision == first.revision + 1
    assert await kv.get("shape") is None

    for condition, holds in [
        (op.value("color") == b"\xff", True),
        (op.value("shape") != "round", False),
        (op.version("color") > 1, True),
        (op.mod_revision("color") < second.revision, False),
        (op.lease("color") == 0, True),
        (op.exists("color"), True),
        (op.missing("color"), False),
    ]:
        result = await kv.txn(when=[condition], then=[op.get("color")], otherwise=[op.get("none")])
        assert result.succeeded == bool(result) == bool(result.found(0)) == holds, condition
    done = await kv.txn(
        when=[op.exists("shape")],
        otherwise=[op.put("shape", "round"), op.txn(then=[op.delete("color", prev_kv=True)])],
    )
    assert done.responses[1].responses[0].prev_kvs[0].value == b"\xff"
    with pytest.raises(TypeError, match="not a `get`"):
        done.found(0)
    assert (await kv.delete("", prefix=True)).deleted == 1


@pytest.mark.usefixtures("own_member")
async def test_errors_have_types(kv: Client) -> None:
    revision = (await kv.put("a", "b")).revision
    await kv.call(rpcs.COMPACT, m.CompactionRequest(revision))
    for error, request in [
        (client.Compacted, kv.get("a", revision=1)),
        (client.Compacted, anext(kv.watch("a", start_revision=1))),
        (client.FutureRevision, kv.get("a", revision=99)),
        (client.LeaseNotFound, kv.put("a", "b", lease=7)),
        (client.RequestTooLarge, kv.put("a", bytes(1600 << 10))),
        (client.RequestTooLarge, kv.put("a", bytes(5 << 20))),
        (client.RequestTooLarge, kv.txn(then=[op.put(str(n), "") for n in range(129)])),
        (client.Rejected, kv.put("", "b")),
        (client.UserNotFound, kv.call(rpcs.USER_GET, m.AuthUserGetRequest("nobody"))),
        (
            client.MemberNotFound,
            kv.call(rpcs.MEMBER_UPDATE, m.MemberUpdateRequest(1, ["http://a:1"])),
        ),
    ]:
        with pytest.raises(error):
            await request


async def test_every_read_decodes(kv: Client, server: Programs) -> None:
    for rpc in rpcs.RPCS:
        if rpc.idempotent and rpc.kind is rpcs.Kind.UNARY and rpc is not rpcs.TOP:
            with suppress(client.Rejected):  # Many need arguments, and etcd lacks some.
                assert isinstance(await kv.call(rpc), rpc.response)
    assert (await kv.call(rpcs.MEMBER_LIST)).members[0].name == "n1"
    with await kv.open(rpcs.SNAPSHOT) as chunks:
        assert sum([len(chunk.blob) async for chunk in chunks]) % 512 == 32


async def test_a_range_is_read_at_one_revision_in_bounded_pages(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.client.keys.ranges.PAGE_BYTES", 10_000)
    keys = [b"k/%03d" % number for number in range(100)]
    written = await kv.txn(then=[op.put(key, bytes(995)) for key in keys])
    pairs, found, sizes = kv.range("k/", prefix=True), [], []
    with pytest.raises(RuntimeError, match="iterate over it first"):
        kv.watch("k/", prefix=True, start_revision=pairs.revision + 1)
    async for page in pairs.pages():
        await kv.delete("k/", prefix=True)
        found += [pair.key for pair in page.kvs]
        sizes.append(len(page.kvs))
    assert (found, sizes, pairs.revision) == (keys, [64, 10, 10, 10, 6], written.revision)
    assert [pair async for pair in kv.range("k/", prefix=True)] == []


async def test_the_observe_rpc_opens_before_there_is_a_leader(kv: Client) -> None:
    with await kv.open(rpcs.OBSERVE, m.LeaderRequest(b"primary")) as leaders:
        async with kv.campaign("primary", "a:80"):
            assert (await anext(leaders)).kv.value == b"a:80"


@pytest.mark.usefixtures("own_member")
async def test_logins(kv: Client, member: Member) -> None:
    async with esker.connect(member.endpoint, user="root", password="one", **PATIENCE) as root:
        await root.call(rpcs.USER_ADD, m.AuthUserAddRequest("root", "one"))
        await root.call(rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("root", "root"))
        await root.call(rpcs.AUTH_ENABLE)
        for read in (kv.get("a"), anext(kv.observe("e"))):
            with pytest.raises(client.LoginRequired):
                await read
        async with root.watch("a") as watch, root.lock("guard", ttl=60):
            await root.put("a", "1")
            # Both end the validity of the token.
            await root.call(
                rpcs.USER_CHANGE_PASSWORD, m.AuthUserChangePasswordRequest("root", "one")
            )
            await asyncio.to_thread(member.restart)
            # A write that is sent before the client has noticed the restart has an unknown outcome.
            await asyncio.to_thread(member.wait_healthy)
            await root.put("a", "2")
            assert [(await anext(watch)).kv.value for _ in range(2)] == [b"1", b"2"]
    async with esker.connect(member.endpoint, user="root", password="two", **PATIENCE) as wrong:
        with pytest.raises(client.AuthenticationFailed):
            await wrong.get("a")


async def test_a_lease_outlives_its_ttl_and_ends_with_its_block(kv: Client) -> None:
    async with kv.lease(ttl=3) as lease:
        await kv.put("a", "b", lease=lease)
        await asyncio.sleep(4)
        assert await kv.get("a")
    assert await kv.get("a") is None
    with pytest.raises(client.LeaseLost, match="expired or was revoked"):
        async with kv.lease(ttl=3) as lease:
            await kv.call(rpcs.LEASE_REVOKE, m.LeaseRevokeRequest(lease.id))
            await lease.wait()


async def test_a_write_may_be_the_first_to_notice_a_lost_lease(kv: Client, member: Member) -> None:
    with pytest.raises(client.LeaseLost):
        async with kv.lease(ttl=600) as lease:
            await kv.call(rpcs.LEASE_REVOKE, m.LeaseRevokeRequest(lease.id))
            await kv.put("a", "b", lease=lease)
    with pytest.raises(client.LeaseNotFound):
        async with kv.lease(ttl=600):
            await kv.put("a", "b", lease=7)
    with esker.connect_blocking(member.endpoint, **PATIENCE) as twin:
        with pytest.raises(client.LeaseLost), twin.lease(ttl=600) as held:
            twin.call(rpcs.LEASE_REVOKE, m.LeaseRevokeRequest(held.id))
            twin.put("a", "b", lease=held)
        with pytest.raises(client.LeaseNotFound), twin.lease(ttl=600):
            twin.put("a", "b", lease=7)


async def test_a_blocks_own_errors_and_cancellations_pass_through(kv: Client) -> None:
    with pytest.raises(TimeoutError):
        async with kv.lock("m", ttl=60), asyncio.timeout(0.01):
            await forever()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as scope, kv.lock("m", ttl=60):
            scope.reschedule(0)
            await forever()
    assert await kv.count("", prefix=True) == 0
    assert (await kv.call(rpcs.LEASE_LEASES)).leases == []


async def test_a_blocked_loop_does_not_hide_the_loss_of_a_lock(kv: Client) -> None:
    with pytest.raises(client.LockLost):
        async with kv.lock("m", ttl=2):
            time.sleep(2)  # noqa: ASYNC251


@pytest.mark.gate
async def test_a_lock_goes_to_each_waiter_in_turn(kv: Client, member: Member) -> None:
    holders: list[tuple[int, int]] = []

    async def wait(number: int) -> None:
        async with kv.lock("m", ttl=60) as lock:
            holders.append((number, lock.revision))

    async with kv.lock("m", ttl=60) as first:
        waiters = []
        for number in range(4):
            waiters.append(asyncio.create_task(wait(number)))
            await until_queued(kv, "m", number + 2)
        waiters.pop(1).cancel()
        with pytest.raises(client.LockBusy, match=r"the key b'm/\w+' is ahead"):
            async with kv.lock("m", wait=0):
                pytest.fail("two holders")
        await until_queued(kv, "m", 4)
        assert (await kv.txn(when=[first.held])).succeeded
        assert not holders
    await asyncio.gather(*waiters)
    assert [number for number, _ in holders] == [0, 2, 3]
    assert first.revision < holders[0][1] < holders[1][1] < holders[2][1]
    assert not (await kv.txn(when=[first.held])).succeeded


async def test_the_servers_lock_service_shares_the_queue(kv: Client) -> None:
    async with kv.lease(60) as lease:
        async with kv.lock("m", ttl=60):
            theirs = asyncio.create_task(kv.call(rpcs.LOCK, m.LockRequest(b"m", lease.id)))
            await until_queued(kv, "m", 2)
            assert not theirs.done()
        await theirs
        with pytest.raises(client.LockBusy):
            async with kv.lock("m", wait=0.05):
                pytest.fail("two holders")


async def test_deleting_the_key_interrupts_the_holder(kv: Client) -> None:
    with pytest.raises(client.LockLost, match="was deleted"):
        async with kv.lock("m", ttl=600) as lock:
            await kv.delete(lock.key)
            await forever()


async def test_a_lease_that_ends_before_its_key_is_queued_is_a_lost_lock(
    kv: Client, member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Channel.call

    async def expire_after_grant(self, rpc, request=None, **options):
        response = await call(self, rpc, request, **options)
        if rpc is rpcs.LEASE_GRANT:
            await asyncio.to_thread(member.expire_leases)
        return response

    monkeypatch.setattr(Channel, "call", expire_after_grant)
    with pytest.raises(client.LockLost):
        async with kv.lock("m", ttl=600):
            pytest.fail("a lock without a lease")


@pytest.mark.gate
async def test_no_write_of_a_block_is_applied_after_its_lock_was_lost(
    kv: Client, member: Member
) -> None:
    many = [op.put(f"k/{number}", "") for number in range(128)]
    with esker.connect_blocking(member.endpoint, **PATIENCE) as twin:
        for write in (
            lambda kv: kv.put("k/0", "late"),
            lambda kv: kv.with_options(timeout=9).delete("k/0"),
            lambda kv: kv.txn(then=[op.delete("k/0")]),
            lambda kv: kv.txn(when=[op.missing("k/0")], otherwise=[op.delete("k/0")]),
        ):
            with pytest.raises(client.LockLost):
                async with kv.lock("outer", ttl=600) as lock, kv.campaign("inner", "", ttl=600):
                    revision = (await kv.txn(then=many)).revision
                    member.client.delete(lock.key)  # The loop is blocked, and cannot notice.
                    await write(kv)
            with pytest.raises(client.LockLost), twin.lock("outer", ttl=600) as lock:
                member.client.delete(lock.key)
                write(twin)
            assert twin.get("k/0").mod_revision == revision


async def test_a_fence_does_not_change_the_responses(kv: Client) -> None:
    async with kv.lock("m", ttl=60):
        first, second = await kv.put("a", "1"), await kv.put("a", "2", prev_kv=True)
        assert second.header.cluster_id and second.revision == first.revision + 1
        assert second.prev_kv.value == b"1"
        failed = await kv.txn(when=[op.missing("a")], then=[op.put("a", "3")])
        assert (failed.succeeded, failed.responses) == (False, [])
        other = await kv.txn(when=[op.missing("a")], otherwise=[op.get("a"), op.put("b", "")])
        assert (other.succeeded, other.revision) == (False, second.revision + 1)
        assert other.found(0)[0].value == b"2"
        assert (await kv.delete("a")).deleted == 1


async def test_a_task_stays_fenced_unless_its_block_ends_normally(kv: Client) -> None:
    async def write_later(ended: asyncio.Event) -> None:
        await ended.wait()
        await kv.put("a", "")

    ended = asyncio.Event()
    async with kv.lock("m", ttl=60):
        free = asyncio.create_task(write_later(ended))
    with pytest.raises(ZeroDivisionError):
        async with kv.lock("m", ttl=60):
            stray = asyncio.create_task(write_later(ended))
            raise ZeroDivisionError
    ended.set()
    await free
    with pytest.raises(client.LockLost):
        await stray


async def test_the_consumer_of_a_generator_is_free_once_that_is_closed(kv: Client) -> None:
    async def locked() -> AsyncIterator[None]:
        async with kv.lock("m", ttl=60):
            yield

    async for _ in locked():
        break
    await until_queued(kv, "m", 0)
    assert await kv.put("a", "")


async def test_only_claims_are_contenders(kv: Client) -> None:
    async with kv.lease(60) as lease, kv.campaign("jobs/nested", "other", ttl=60):
        await kv.txn(then=[op.put(f"jobs/{number}", "data") for number in range(100)])
        for key in ("jobs/a0", *["jobs/3f4e8a9b2c1d"] * 2):
            await kv.put(key, "data", lease=lease)
        assert await kv.leader("jobs") is None
        leaders = asyncio.ensure_future(anext(kv.observe("jobs")))
        async with kv.campaign("jobs", "first", ttl=60, wait=0) as first:
            assert (await leaders).kv == await kv.leader("jobs") == await kv.get(first.key)
            await kv.put("jobs/newer", "data")
            with pytest.raises(client.LockBusy, match=first.key.decode()):
                async with kv.lock("jobs", wait=0):
                    pytest.fail("two holders")


async def test_a_watch_starts_when_it_is_created(kv: Client, member: Member) -> None:
    async with esker.connect(member.endpoint, **PATIENCE) as fresh:
        await kv.put("a", "before")
        watches = kv.watch("a"), fresh.watch("a")
        await kv.put("a", "after")
        with esker.connect_blocking(member.endpoint, **PATIENCE) as twin:
            blocking = twin.watch("a")
            member.client.put(b"a", b"last")
            member.client.put(b"a", b"too late")
            assert next(blocking).kv.value == b"last"
        assert [(await anext(each)).kv.value for each in watches] == [b"after"] * 2


async def test_an_election(kv: Client) -> None:
    async def stand_by() -> None:
        async with kv.campaign("e", "second", ttl=60):
            await forever()

    assert await kv.leader("e") is None
    leaders = kv.observe("e")
    async with kv.campaign("e", "first", ttl=60) as leadership:
        standby = asyncio.create_task(stand_by())
        await until_queued(kv, "e", 2)
        assert (await anext(leaders)).kv == await kv.leader("e")
        await leadership.proclaim("moved")
        assert (await anext(leaders)).kv.value == b"moved"
    assert (await anext(leaders)).kv.value == b"second"
    standby.cancel()
    await asyncio.wait([standby])


def test_the_blocking_client(member: Member) -> None:
    with esker.connect_blocking(member.endpoint, **PATIENCE) as kv, ThreadPoolExecutor() as pool:

        def increment(_: int) -> None:
            with kv.lock("m", ttl=60):
                found = kv.get("n")
                kv.put("n", str(int(found.value if found else 0) + 1))

        with kv.watch("n") as watch:
            list(pool.map(increment, range(10)))
            assert [int(next(watch).kv.value) for _ in range(10)] == list(range(1, 11))
        assert [pair.key for pair in kv.range("", prefix=True)] == [b"n"]
        with pytest.raises(ZeroDivisionError), kv.lock("m", ttl=60):
            raise ZeroDivisionError
        with pytest.raises(client.LockLost), kv.lock("m", ttl=60, wait=0) as lock:
            kv.delete(lock.key)
            lock.wait()
        with kv.lease(ttl=3) as lease:
            time.sleep(4)
            lease.check()


@pytest.mark.usefixtures("own_member")
def test_a_blocking_watch_does_not_end_silently_after_an_error(member: Member) -> None:
    with esker.connect_blocking(member.endpoint, **PATIENCE) as kv:
        kv.call(rpcs.COMPACT, m.CompactionRequest(kv.put("a", "b").revision))
        watch = kv.watch("a", start_revision=1)
        for _ in range(2):
            with pytest.raises(client.Compacted):
                next(watch)


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_a_watch_and_a_lock_survive_their_member(three: Cluster, fault: str) -> None:
    leader = three.wait_leader()
    others = [each.endpoint for each in three if each is not leader]
    async with (
        esker.connect([leader.endpoint, *others], retry_timeout=60) as kv,
        esker.connect(others, **PATIENCE) as writer,
        kv.lock("m", ttl=30) as lock,
        kv.watch("k/", prefix=True) as watch,
    ):
        await writer.put("k/0", "")
        getattr(leader, fault)()
        for number in range(1, 5):
            key = f"k/{number}"
            patient = writer.with_options(timeout=2)
            await patient.txn(when=[op.missing(key)], then=[op.put(key, "")], idempotent=True)
        await writer.delete("k/0")
        events = [await anext(watch) for _ in range(6)]
        assert [event.kv.key for event in events] == [b"k/%d" % n for n in (0, 1, 2, 3, 4, 0)]
        assert events[-1].type is EventType.DELETE
        assert (await kv.txn(when=[lock.held])).succeeded


async def test_watches_and_waiters_leave_a_frozen_member_with_the_calls(three: Cluster) -> None:
    leader, frozen = three.wait_leader(), three.followers()[0]
    endpoints, no_pings = [frozen.endpoint, leader.endpoint], {"keepalive_time": 600}

    async def wait(waiter: Client) -> None:
        async with waiter.lock("m", ttl=600):
            pass

    async with (
        esker.connect(leader.endpoint, **PATIENCE) as kv,
        esker.connect(endpoints, **no_pings, **PATIENCE) as waiter,
        esker.connect(endpoints, **no_pings, **PATIENCE) as watcher,
        watcher.watch("k") as watch,
    ):
        async with kv.lock("m", ttl=600):
            waiting = asyncio.create_task(wait(waiter))
            await until_queued(kv, "m", 2)
            await waiter.get("k")
            frozen.pause()
        await kv.put("k", "v")
        await watcher.with_options(timeout=1).get("k")
        assert (await anext(watch)).kv.value == b"v"
        await waiting


async def test_a_holder_that_is_cut_off_stops_before_the_next_one_starts(three: Cluster) -> None:
    leader, (cut_off, _) = three.wait_leader(), three.followers()
    order = []

    async def succeed(other: Client) -> None:
        async with other.lock("m", ttl=60):
            order.append("second starts")

    async with esker.connect(cut_off.endpoint) as kv, esker.connect(leader.endpoint) as other:
        with pytest.raises(client.LockLost, match="could not be renewed"):
            async with kv.lock("m", ttl=4):
                successor = asyncio.create_task(succeed(other))
                await until_queued(other, "m", 2)
                cut_off.pause()
                try:
                    await forever()
                finally:
                    order.append("first stops")
        await successor
    assert order == ["first stops", "second starts"]


def test_without_a_quorum_a_write_is_known_not_to_be_applied(three: Cluster) -> None:
    survivor = three.wait_leader()
    for each in three.followers():
        each.kill()
    with esker.connect_blocking(three.endpoints, timeout=30, retry_timeout=0.5) as kv:
        wait_until("it steps down", lambda: not kv.at(survivor.endpoint).call(rpcs.STATUS).leader)
        with pytest.raises(client.NoLeader):
            kv.put("a", "b")
        assert kv.get("a", serializable=True) is None
    for command in ("put a b", "get a", "lease grant 5", "member remove n1"):
        done = run(*command.split(), "--command-timeout=1s", at=all_of(three))
        assert "quorum" in done.err, command


def test_members_by_name(three: Cluster) -> None:
    follower = three.followers()[0]
    moved = run("move-leader", follower.name, at=f"127.0.0.1:1,{all_of(three)}")
    assert f"to {follower.id:x}" in moved.out, moved.err
    gone = next(each for each in three if each is not follower)
    remove = ("member", "remove", gone.name, "--command-timeout=30s")
    assert f"{gone.id:x} removed" in ok(*remove, at=follower.endpoint)
    gone.wait_exit()
