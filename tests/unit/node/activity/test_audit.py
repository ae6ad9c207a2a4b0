"""The audit log: its lines, and its file."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import math
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.ctl.audit.answer import answer_for
from esker.ctl.audit.lines import read_lines
from esker.node.activity import audit, audit_file
from esker.node.activity.audit_file import AuditFile
from esker.node.api.audit_keys import as_text
from esker.protocol import messages as m
from esker.protocol.rpcs import RPCS
from tests.cluster.json_client import b64
from tests.unit.node.lone_member import LoneMember
from tests.waiting import eventually, wait_until

SECRET = "hunter2"
VALUE = b64(SECRET.encode())


class Lines(list[bytes]):
    """Stands for the file."""

    add = list.append
    is_catching_up = False

    def take(self, *names: str, having: str = "method") -> list[tuple[Any, ...]]:
        """By default, the lines about calls."""
        text = b"".join(self).decode()
        assert SECRET not in text and VALUE not in text
        self.clear()
        lines = map(json.loads, text.splitlines())
        return [tuple(map(line.get, names)) for line in lines if having in line]


@pytest.fixture
def lines() -> Lines:
    return Lines()


@pytest.fixture
async def member(lines: Lines) -> AsyncIterator[LoneMember]:
    async with LoneMember(audit_file=lines) as member:
        yield member


def put(key: bytes, **more: object) -> dict[str, object]:
    return {"key": b64(key), "value": VALUE, **more}


async def test_writes_are_logged_and_reads_are_not(member: LoneMember, lines: Lines) -> None:
    await member.ask("/lease/grant", {"ID": 255, "TTL": 60})
    await member.ask("/kv/put", put(b"/a", lease=255, prev_kv=True))
    await member.ask("/kv/put", put(b"/b"))
    await member.ask("/kv/put", put(b"/c", lease=7))
    await member.ask("/kv/range", {"key": b64(b"/a")})
    await member.ask("/kv/txn", {"success": [{"request_range": {"key": b64(b"/a")}}]})
    await member.ask("/lease/revoke", {"ID": 255})
    await member.ask("/kv/deleterange", {"key": b64(b"/"), "range_end": b64(b"0"), "prev_kv": True})
    await member.ask("/kv/deleterange", {"key": b64(b"/a")})
    assert lines.take("method", "result", "keys", "ranges", "deleted", "lease", "revision") == [
        ("Lease/LeaseGrant", "ok", None, None, None, "ff", 1),
        ("KV/Put", "ok", ["/a"], None, None, "ff", 2),
        ("KV/Put", "ok", ["/b"], None, None, None, 3),
        ("KV/Put", "failed", ["/c"], None, None, "7", None),
        ("Lease/LeaseRevoke", "ok", None, None, None, "ff", 4),
        ("KV/DeleteRange", "ok", None, [["/", "0"]], 1, None, 5),
        ("KV/DeleteRange", "unchanged", ["/a"], None, None, None, 5),
    ]


async def test_a_transaction_lists_what_it_has_changed(member: LoneMember, lines: Lines) -> None:
    exists = {"key": b64(b"a"), "target": "VERSION", "result": "GREATER", "version": 0}
    nested = {"request_txn": {"success": [{"request_put": put(b"b")}]}}
    nothing = {"request_delete_range": {"key": b64(b"absent")}}
    await member.ask("/kv/txn", {"compare": [exists], "success": [nested]})
    failure = [{"request_put": put(b"a")}, nothing, nested]
    success = [{"request_put": put(b"never")}]
    await member.ask("/kv/txn", {"compare": [exists], "success": success, "failure": failure})
    assert lines.take("result", "keys", "revision") == [
        ("unchanged", ["b"], 1),
        ("ok", ["a", "b"], 2),
    ]


async def test_locks_and_elections_name_their_keys(member: LoneMember, lines: Lines) -> None:
    await member.ask("/lease/grant", {"ID": 10, "TTL": 60})
    lines.clear()
    await member.ask("/lock/lock", {"name": b64(b"lock"), "lease": 10})
    await member.ask("/lock/unlock", {"key": b64(b"lock/a")})
    await member.ask("/election/campaign", {"name": b64(b"e"), "lease": 10, "value": VALUE})
    leader = {"name": b64(b"e"), "key": b64(b"e/a"), "rev": 4, "lease": 10}
    await member.ask("/election/proclaim", {"leader": leader, "value": VALUE})
    await member.ask("/election/resign", {"leader": leader})
    assert lines.take("result", "keys") == [("ok", ["lock/a"])] * 2 + [("ok", ["e/a"])] * 3
    await member.ask("/lock/unlock", {"key": b64(b"lock/a")})
    await member.ask("/election/resign", {"leader": leader})
    await member.ask("/lock/lock", {"name": b64(b"lock"), "lease": 11})
    assert lines.take("result", "keys", "lease") == [
        ("unchanged", ["lock/a"], None),
        ("unchanged", ["e/a"], None),
        ("failed", ["lock/b"], "b"),
    ]


async def test_odd_requests(member: LoneMember, lines: Lines) -> None:
    await member.ask("/lease/grant", {"ID": 10, "TTL": 60})
    lines.clear()
    await member.ask("/kv/txn", {"success": [{"request_put": put(b"a", lease=10)}]})
    await member.ask("/kv/txn", {"success": [{"request_txn": {}}]})
    many = [{"request_put": put(b"%d" % number + b"\xff" * 1000)} for number in range(1000)]
    await member.ask("/kv/txn", {"success": many})
    leased, empty, (keys, _, more) = lines.take("keys", "lease", "more")
    assert (leased, empty, len(keys) + more) == ((["a"], "a", None), (None, None, None), 1000)
    assert len(keys) == audit.REJECTED_KEYS_MAX
    await member.ask("/cluster/member/update", {"ID": 1, "peerURLs": [f"http://u:{SECRET}@h:1"]})
    assert lines.take("request") == [("ID=1 peerURLs=http://h:1",)]


async def test_users_logins_and_denials(member: LoneMember, lines: Lines) -> None:
    for name in ("root", "eve"):
        await member.ask("/auth/user/add", {"name": name, "password": SECRET})
    await member.change(m.AuthUserGrantRoleRequest("root", "root"), m.AuthEnableRequest())
    eve = await member.record_login("eve")
    await member.ask("/kv/put", put(b"bank"), eve)
    await member.ask("/kv/put", put(b"bank"))
    await member.ask("/kv/put", {"key": SECRET * 3 + "!"}, eve)
    await member.ask("/auth/user/changepw", {"name": "root", "password": SECRET}, eve)
    await member.ask("/maintenance/alarm", {}, eve)
    for name, password in (("eve", SECRET), ("eve", "wrong"), (SECRET, "eve")):
        await member.ask("/auth/authenticate", {"name": name, "password": password})
    assert lines.take("user", "method", "result", "keys", "request") == [
        ("", "Auth/UserAdd", "ok", None, "name=root"),
        ("", "Auth/UserAdd", "ok", None, "name=eve"),
        ("eve", "KV/Put", "denied", ["bank"], None),
        ("", "KV/Put", "denied", ["bank"], None),
        ("", "KV/Put", "failed", None, None),
        ("eve", "Auth/UserChangePassword", "denied", None, "name=root"),
        ("eve", "Auth/Authenticate", "ok", None, None),
        ("eve", "Auth/Authenticate", "denied", None, None),
        ("", "Auth/Authenticate", "denied", None, None),
    ]


async def test_a_client_that_leaves_is_still_logged(member: LoneMember, lines: Lines) -> None:
    member.driver.applies = False
    call = asyncio.create_task(member.ask("/kv/put", put(b"quick")))
    await eventually(lambda: member.parts.replica.proposals)
    call.cancel()
    await eventually(lambda: not member.client_port.http.clients.connections.open)
    member.driver.resume()
    await eventually(lambda: b"KV/Put" in b"".join(lines))
    assert lines.take("keys", "result") in ([(["quick"], "ok")], [(["quick"], "unknown")])


def test_every_call_that_may_change_something_is_covered() -> None:
    assert {rpc.name for rpc in RPCS if not rpc.idempotent} <= audit.METHODS


@given(st.binary(max_size=20) | st.text(max_size=20).map(str.encode), st.binary(max_size=20))
def test_keys_stay_printable_and_distinct(one: bytes, other: bytes) -> None:
    text = as_text(one)
    assert text.isprintable() and (text == as_text(other)) == (one == other)
    assert as_text(text.encode()) != text or text.encode() == one


# -- the lines about revisions


async def test_a_lock_s_key_has_its_client_while_it_waits(member: LoneMember, lines: Lines) -> None:
    for lease in (10, 11):
        await member.ask("/lease/grant", {"ID": lease, "TTL": 60})
    await member.ask("/lock/lock", {"name": b64(b"lock"), "lease": 10})
    lines.clear()
    waiter = asyncio.create_task(member.ask("/lock/lock", {"name": b64(b"lock"), "lease": 11}))
    await eventually(lambda: lines)
    ((changes, client),) = lines.take("changes", "client", having="changes")
    assert changes == [["put", "lock/b"]] and client
    waiter.cancel()
    await eventually(lambda: b"delete" in b"".join(lines))
    assert lines.take("changes", "client", having="changes") == [([["delete", "lock/b"]], client)]


async def test_a_write_that_outlasts_its_call_has_its_client(
    member: LoneMember, lines: Lines
) -> None:
    member.driver.applies = False
    call = asyncio.create_task(member.ask("/kv/put", put(b"late")))
    await eventually(lambda: member.parts.replica.proposals)
    member.parts.replica.proposals.expire(math.inf)
    await call
    member.driver.resume()
    last = answer_for(b"late", read_lines(io.BufferedReader(io.BytesIO(b"".join(lines))))).last
    assert lines.take("result", "client") == [("unknown", last.client)]


async def test_a_large_delete_lists_every_key(member: LoneMember, lines: Lines) -> None:
    keys = [b"%0100d" % number for number in range(1000)]
    for start in range(0, len(keys), 100):
        puts = [m.RequestOp(request_put=m.PutRequest(key)) for key in keys[start : start + 100]]
        await member.change(m.TxnRequest([], puts))
    lines.clear()
    await member.change(m.DeleteRangeRequest(b"0", b"1"))
    member.client_port.changes.finish()
    assert max(map(len, lines)) < 4096
    parts = lines.take("changes", having="part")
    assert [key.encode() for (changes,) in parts for _, key in changes] == keys


# -- the file


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "audit.log"


class Disk:
    """Lets the audit log write `room` more bytes."""

    def __init__(self) -> None:
        self.room, self._write = 1 << 30, os.write

    def write(self, descriptor: int, data: bytes) -> int:
        if threading.current_thread().name != "esker-audit":
            return self._write(descriptor, data)
        if not self.room:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.room -= (done := self._write(descriptor, data[: self.room]))
        return done


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    monkeypatch.setattr(os, "write", disk.write)
    monkeypatch.setattr(audit_file, "WAITING_BYTES_MAX", 10)
    return disk


def is_failing(file: AuditFile) -> bool:
    return bool(next(file.metrics()).samples[0].value)


def test_it_is_private_and_continues_after_a_cut_line(path: Path) -> None:
    with closing(AuditFile(str(path))) as file:
        file.add(b"one\ntw")
    with closing(AuditFile(str(path))) as file:
        file.add(b"three\n")
    assert path.read_text() == "one\ntw\nthree\n" and path.stat().st_mode & 0o777 == 0o600


def test_a_full_disk_keeps_some_lines_and_counts_the_rest(path: Path, disk: Disk) -> None:
    disk.room = 2
    with closing(AuditFile(str(path))) as file:
        file.add(b"first\n")
        wait_until("it fails", lambda: is_failing(file))
        for line in (b"second\n", b"third\n", b"fourth\n"):
            file.add(line)
        disk.room = 1000
        file.reopen()
        wait_until("it works", lambda: not is_failing(file))
        file.add(b"fifth\n")
    first, second, gap, fifth = path.read_text().splitlines()
    assert (first, second, json.loads(gap)["lost"], fifth) == ("first", "second", 2, "fifth")


def test_a_hung_disk_counts_as_failing(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_file, "HUNG_SECONDS", 0.01, raising=False)
    os.mkfifo(path)
    with closing(AuditFile(str(path))) as file, path.open("rb") as pipe:
        file.add(line := bytes(1 << 20) + b"\n")
        try:
            wait_until("it is reported", lambda: is_failing(file), 5)
        finally:
            assert pipe.readline() == line


def test_a_rotation_on_a_full_disk_repeats_the_cut_line(path: Path, disk: Disk) -> None:
    disk.room = 6
    with closing(AuditFile(str(path))) as file:
        file.add(b"one\ntwo\n")
        wait_until("it fails", lambda: is_failing(file))
        old = path.rename(path.with_suffix(".1"))
        file.reopen()
        wait_until("there is a new file", path.exists)
        disk.room = 1000
    assert (old.read_text(), path.read_text()) == ("one\ntw", "two\n")
