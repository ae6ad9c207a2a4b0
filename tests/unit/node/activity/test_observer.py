"""What a member logs and counts when clients call it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from esker.mvcc.kv import WatchOptions
from esker.node.activity import call_log
from esker.node.runtime.callbacks import wait_until_true
from esker.node.runtime.memory import Account
from esker.node.traffic.counting import Traffic
from esker.protocol import messages as m
from tests.cluster.json_client import b64
from tests.unit.node.lone_member import LoneMember
from tests.waiting import eventually

Lines = Callable[[str], list[dict[str, Any]]]
SECRET = "hunter2"
PUT = {"key": b64(b"/app/a"), "value": b64(SECRET.encode())}
RANGE = {"key": b64(b"/app/"), "range_end": b64(b"/app0")}


class Clock:
    """Lets a test move the loop's time forward."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self.now)


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
async def member(clock: Clock) -> AsyncIterator[LoneMember]:
    """A member for which time stands still."""
    member = LoneMember()
    await member.start()
    yield member
    del asyncio.get_running_loop().time
    await member.stop()
    asyncio.get_running_loop().time = lambda: clock.now  # type: ignore[method-assign]


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Lines:
    """The fields of the log lines with a given message. No line may contain SECRET."""
    caplog.set_level(logging.INFO, "esker.calls")

    def with_message(message: str) -> list[dict[str, Any]]:
        text = str([vars(record) for record in caplog.records])
        assert SECRET not in text and b64(SECRET.encode()) not in text
        return [vars(record) for record in caplog.records if record.msg == message]

    return with_message


async def slow_put(member: LoneMember, clock: Clock, seconds: float, body: Any = PUT) -> None:
    """Make a put that Raft takes `seconds` to commit."""
    member.driver.applies = False
    call = asyncio.create_task(member.ask("/kv/put", body))
    await eventually(lambda: member.parts.replica.proposals)
    clock.now += seconds
    member.driver.resume()
    await call


async def test_a_slow_put_says_where_the_time_went(
    member: LoneMember, clock: Clock, lines: Lines
) -> None:
    await slow_put(member, clock, 0.29)
    assert lines("slow request") == []
    member.driver.wal_seconds = 0.4
    await slow_put(member, clock, 0.5, {**PUT, "key": b64(b"/a\n\xff" + b"k" * 500)})
    (line,) = lines("slow request")
    phases = [line[name] for name in ("took", "queue", "raft", "disk", "apply")]
    assert phases == ["500ms", "0ms", "100ms", "400ms", "0ms"]
    assert line["key"] == "/a\\n\\xff" + "k" * 156 + "..."
    assert line["method"] == "KV/Put" and line["client"].startswith("127.0.0.1:")


async def test_slow_execution_has_its_own_threshold(
    member: LoneMember, clock: Clock, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = member.parts.replica
    apply = replica.apply_entry

    def slowly(*arguments: Any, **options: Any) -> Any:
        clock.now += 0.15
        return apply(*arguments, **options)

    monkeypatch.setattr(replica, "apply_entry", slowly)
    await member.ask("/kv/put", PUT)
    assert [(line["raft"], line["apply"]) for line in lines("slow request")] == [("0ms", "150ms")]


async def test_only_executed_range_deletes_are_logged(member: LoneMember, lines: Lines) -> None:
    await member.ask("/kv/put", PUT)
    await member.ask("/kv/deleterange", {"key": b64(b"single")})
    skipped = {"request_delete_range": {"key": b64(b"x"), "range_end": b64(b"y")}}
    nested = {"request_txn": {"success": [{"request_delete_range": RANGE}], "failure": [skipped]}}
    await member.ask("/kv/txn", {"success": [{"request_range": RANGE}, nested]})
    await member.ask("/kv/deleterange", RANGE)
    await member.ask("/kv/put", PUT)
    named = {"key": PUT["key"], "target": "CREATE", "result": "GREATER", "create_revision": 0}
    await member.ask("/kv/txn", {"compare": [named], "success": [{"request_delete_range": RANGE}]})
    found = [(e["method"], e["key"], e["range_end"], e["deleted"]) for e in lines("range delete")]
    assert found == [("KV/Txn", "/app/", "/app0", 1), ("KV/DeleteRange", "/app/", "/app0", 0)]


async def test_administrative_calls_name_their_user(member: LoneMember, lines: Lines) -> None:
    await member.ask("/auth/user/add", {"name": "root", "password": SECRET})
    await member.ask("/auth/user/add", {"name": "eve", "password": SECRET})
    await member.ask("/auth/user/add", {"name": "x", "options": SECRET})
    await member.change(m.AuthUserGrantRoleRequest("root", "root"), m.AuthEnableRequest())
    root, eve = await member.record_login("root"), await member.record_login("eve")
    await member.ask("/maintenance/alarm", {}, root)
    await member.ask("/auth/user/list", {}, root)
    await member.ask("/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}, root)
    await member.ask("/cluster/member/remove", {"ID": 255}, eve)
    await member.ask("/maintenance/snapshot", {}, eve)
    names, denied = ("method", "user", "request", "error"), "etcdserver: permission denied"
    assert [tuple(map(line.get, names)) for line in lines("administrative call")] == [
        ("Auth/UserAdd", None, "name=root", None),
        ("Auth/UserAdd", None, "name=eve", None),
        ("Auth/UserAdd", None, None, "invalid request"),
        ("Maintenance/Alarm", "root", "action=DEACTIVATE alarm=NOSPACE", None),
        ("Cluster/MemberRemove", "eve", "ID=ff", denied),
        ("Maintenance/Snapshot", "eve", None, denied),
    ]


async def test_a_flood_hides_only_calls_like_itself(
    member: LoneMember, clock: Clock, lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(call_log.LINES_MAX, call_log.ADMINISTRATIVE, 2)
    for _ in range(13):
        await slow_put(member, clock, 0.301)
    for _ in range(3):
        await member.ask("/auth/role/add", {"name": ""})
    await member.ask("/auth/role/add", {"name": "backdoor"})
    assert len(lines("slow request")) == 10
    assert lines("administrative call")[2]["request"] == "name=backdoor"
    clock.now += call_log.PERIOD_SECONDS
    member.client_port.sweep()
    assert [(e["method"], e["outcome"], e["count"]) for e in lines("suppressed log lines")] == [
        ("KV/Put", "succeeded", 3),
        ("Auth/RoleAdd", "failed", 1),
    ]


async def test_calls_count_under_their_prefix(member: LoneMember) -> None:
    traffic = member.client_port.calls.observer.traffic = Traffic()
    large = {"key": b64(b"/data/a"), "value": b64(bytes(3000))}
    await member.ask("/kv/txn", {"success": [{"request_put": PUT}, {"request_put": large}]})
    await member.ask("/kv/range", {"key": b64(b"/data/"), "range_end": b64(b"/data0")})
    await member.ask("/kv/put", {**PUT, "lease": 7})
    await member.ask("/lease/leases")
    rows = traffic.report(1).prefixes
    assert [(e.name, e.calls, e.written // 1000, e.read // 1000, e.errors) for e in rows] == [
        ("/data/", 2, 4, 4, 0),
        ("/app/", 1, 0, 0, 1),
        ("(LeaseLeases)", 1, 0, 0, 0),
    ]


async def test_a_busy_member_samples_small_calls_but_not_large_ones(member: LoneMember) -> None:
    observer = member.client_port.calls.observer
    traffic = observer.traffic = Traffic()
    call: Any = SimpleNamespace(method="KV/Range", account=None, user="", size=10, arrived=0)
    for key, times, size in ((b"/small/", 20_000, 10), (b"/large/", 3, 1_000_000)):
        call.request = m.RangeRequest(key)
        for _ in range(times):
            observer.ended(call, None, size, 0)
    small, large = traffic.report(1).prefixes
    assert small.calls == pytest.approx(20_000, rel=0.1) and small.read == 10 * small.calls
    assert (large.calls, large.read) == (3, 3_000_000)


async def test_watchers_and_their_lag() -> None:
    member = LoneMember()
    await member.start()
    observer = member.client_port.calls.observer
    await member.ask("/watch", {"create_request": RANGE})
    assert await wait_until_true(lambda: not observer.watching, 5)
    unread = member.parts.watches.open_stream(None, lambda: None)
    unread.watch(WatchOptions(b"/app/", b"/app0"))
    unread.watch(WatchOptions(b"/idle/", b"/idle0"))
    await member.change(*[m.PutRequest(b"/app/a")] * 3)
    unread.watch(WatchOptions(b"/past/", b"/past0", start_rev=1))
    observer.watching[unread] = Account(member.parts.budget), "app"
    first, second = await asyncio.gather(observer.measure(), observer.measure())
    await member.stop()
    assert first is second and observer.traffic is None
    assert {row.name: row.lag for row in first.prefixes} == {"/app/": 3, "/idle/": 0, "/past/": 4}
    assert [(row.name, row.watchers, row.lag) for row in first.clients] == [("app", 3, 4)]
