"""The retry policy, logins and the connection, against scripted servers."""

from __future__ import annotations

import asyncio
import pickle
import socket
import subprocess
import sys
import threading
from contextlib import closing
from typing import Any

import pytest

import esker.client
from esker import client
from esker.client import Client, connect, op, rpcs
from esker.client import messages as m
from esker.client.transport.statuses import error_of
from esker.protocol import errors as member_errors
from esker.protocol.http2.client import STREAM_WINDOW
from esker.protocol.status import STATUSES
from tests.unit.client.stub_server import HANG, NO_LEADER, TOKENS, Abort, StubServer
from tests.waiting import until

CLOSED_PORT = "127.0.0.1:1"
HARMLESS = [NO_LEADER, Abort(2, "etcdserver: too many requests"), Abort(2, "raft proposal dropped")]
AMBIGUOUS = [
    Abort(14, "etcdserver: request timed out"),
    Abort(14, "etcdserver: request timed out, possibly due to previous leader failure"),
    Abort(14, "etcdserver: server stopped"),
    Abort(14, "etcdserver: leader changed"),
    Abort(14, "an error of a later release"),
    Abort(2, "context deadline exceeded"),
    Abort(1, "etcdserver: request canceled"),
]


@pytest.mark.parametrize("failure", HARMLESS)
async def test_a_write_that_had_no_effect_is_retried(
    kv: Client, server: StubServer, other: StubServer, failure: Abort
) -> None:
    server.scripts, other.scripts = [[failure], [m.PutResponse(7)]], [[failure]]
    assert (await kv.put("a", "b")).revision == 7
    assert server.requests == [op.put("a", "b")] * 2
    assert server.metadata["hasleader"] == "true"


@pytest.mark.parametrize(
    "script", [*([each] for each in AMBIGUOUS), [Abort(13, "a bug")], [b"\xff"], [], [HANG]]
)
async def test_a_write_with_an_unknown_outcome_is_never_sent_again(
    kv: Client, server: StubServer, other: StubServer, script: list[object]
) -> None:
    server.scripts = [script]
    await kv.at(other.endpoint).get("a")
    with pytest.raises(client.OutcomeUnknown) as raised:
        await kv.with_options(timeout=0.2 if HANG in script else 60).put("a", "b")
    assert isinstance(raised.value.__cause__, client.Error)
    assert len(server.requests) <= 1 and op.put("a", "b") not in other.requests


@pytest.mark.parametrize("failure", AMBIGUOUS)
async def test_reads_and_idempotent_writes_move_to_another_member(
    kv: Client, server: StubServer, other: StubServer, failure: Abort
) -> None:
    server.scripts = [[failure], [m.TxnResponse(5)]]
    other.scripts = [[m.TxnResponse(3)], [failure]]
    assert (await kv.txn(then=[op.txn(then=[op.get("a")])])).revision == 3
    assert (await kv.txn(then=[op.put("a", "b")], idempotent=True)).revision == 5


async def test_a_write_in_a_nested_failure_branch_is_a_write(
    kv: Client, server: StubServer
) -> None:
    server.scripts = [[AMBIGUOUS[0]]]
    with pytest.raises(client.OutcomeUnknown):
        await kv.txn(then=[op.get("a"), op.txn(otherwise=[op.delete("a")])])


async def test_a_rejected_retry_does_not_hide_an_earlier_attempt(
    kv: Client, server: StubServer, other: StubServer
) -> None:
    server.scripts, other.scripts = [[AMBIGUOUS[0]]], [[Abort(7, "etcdserver: permission denied")]]
    with pytest.raises(client.OutcomeUnknown):
        await kv.txn(then=[op.put("a", "b")], idempotent=True)


def test_no_error_that_a_member_sends_after_a_proposal_counts_as_harmless() -> None:
    for sent, status in STATUSES.items():
        if issubclass(sent, member_errors.OutcomeUnknown):
            assert error_of(status.code, status.text or "some text").maybe_applied, sent


async def test_a_rejection_has_its_type_and_is_not_retried(kv: Client, server: StubServer) -> None:
    server.scripts = [[Abort(5, "etcdserver: requested lease not found")]]
    with pytest.raises(client.LeaseNotFound) as raised:
        await kv.put("a", "b", lease=1)
    assert (raised.value.code, len(server.requests)) == (5, 1)


async def test_an_unreachable_endpoint_is_skipped_even_without_retries(server: StubServer) -> None:
    async with connect([CLOSED_PORT, server.endpoint], retry_timeout=0) as kv:
        await kv.put("a", "b")
    assert len(server.requests) == 1


async def test_wrong_endpoints_fail_fast_with_each_reason() -> None:
    async with connect([CLOSED_PORT, "127.0.0.1:2"], retry_timeout=None) as kv:
        with pytest.raises(client.Unreachable) as raised:
            await kv.put("a", "b")
    reasons = dict.fromkeys(kv.endpoints, "Connection refused")
    assert raised.value.reasons == pickle.loads(pickle.dumps(raised.value)).reasons == reasons


async def test_without_fail_fast_a_client_waits_for_its_cluster() -> None:
    errors: list[client.Error] = []
    async with connect(CLOSED_PORT, fail_fast=False, on_retry=errors.append) as kv:
        waiting = asyncio.create_task(kv.with_options(retry_timeout=None).put("a", "b"))
        await until(lambda: len(errors) > 3)
    with pytest.raises(client.Error, match="the client is closed"):
        await waiting


async def test_a_frozen_member_never_gets_a_write(server: StubServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoints = [f"127.0.0.1:{frozen.getsockname()[1]}", server.endpoint]
        async with connect(endpoints, dial_timeout=0.2, fail_fast=False, retry_timeout=60) as kv:
            await kv.put("a", "b")
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    "read", [lambda kv: kv.get("a", serializable=True), lambda kv: kv.call(rpcs.STATUS)]
)
async def test_local_reads_need_no_leader(kv: Client, server: StubServer, read: Any) -> None:
    await read(kv)
    assert "hasleader" not in server.metadata


# -- logins


async def test_concurrent_calls_share_a_login_and_a_connection(server: StubServer) -> None:
    async with connect(server.endpoint, user="root", password="secret") as kv:
        await asyncio.gather(*(kv.get("a") for _ in range(10)))
    assert server.calls == [("Authenticate", ""), *[("Range", "first")] * 10]
    assert len(server.peers) == 1


async def test_a_rejected_token_is_replaced_even_without_retries(server: StubServer) -> None:
    async with connect(server.endpoint, user="root", password="secret", retry_timeout=0) as kv:
        await kv.put("a", "b")
        server.token = TOKENS[1]
        await kv.put("a", "b")
    assert [token for name, token in server.calls if name == "Put"] == ["first", "first", "second"]


async def test_a_new_connection_gets_a_new_token(server: StubServer) -> None:
    """A restored etcd holds a request until its log reaches the index in the token."""
    server.scripts = [[HANG]]
    async with connect(server.endpoint, user="root", password="secret", timeout=1) as kv:
        await kv.get("a")
    assert [token for name, token in server.calls if name == "Range"] == ["first", "second"]


async def test_a_wrong_password_is_tried_once(server: StubServer) -> None:
    async with connect(server.endpoint, user="root", password="guess") as kv:
        with pytest.raises(client.AuthenticationFailed):
            await kv.put("a", "b")
    assert server.calls == [("Authenticate", "")]


def test_secrets_are_not_shown() -> None:
    assert "hunter2" not in repr(client.Settings(user="root", password="hunter2"))
    assert "hunter2" not in repr(client.Settings(token="hunter2"))


# -- the connection


async def test_a_write_in_progress_survives_a_graceful_shutdown(
    kv: Client, server: StubServer, other: StubServer
) -> None:
    proceed = threading.Event()
    server.scripts = [[proceed, m.PutResponse(7)]]
    first = asyncio.create_task(kv.put("a", "b"))
    await until(lambda: server.requests)
    server.server.stop(grace=60)
    await until(lambda: not kv._channel.pool.ready(server.endpoint))
    await kv.put("c", "d")
    proceed.set()
    assert (await first).revision == 7
    assert other.requests == [op.put("c", "d")]


async def test_canceling_a_call_cancels_it_on_the_server(kv: Client, server: StubServer) -> None:
    server.scripts = [[HANG]]
    call = asyncio.create_task(kv.get("a"))
    await until(lambda: server.requests)
    call.cancel()
    await until(lambda: server.ended)
    assert await kv.get("a") is None
    assert len(server.peers) == 1


async def test_messages_larger_than_the_windows(server: StubServer) -> None:
    value = bytes(3 * STREAM_WINDOW)
    server.scripts = [[m.PutResponse(1, client.KeyValue(b"a", value))]]
    async with connect(server.endpoint, timeout=60) as kv:
        previous = (await kv.put("a", value[: 1 << 20])).prev_kv
    assert previous is not None and previous.value == value
    assert server.requests[0].value == value[: 1 << 20]


async def test_headers_larger_than_a_frame() -> None:
    with closing(StubServer(max_metadata_size=1 << 16)) as server:
        server.token = "t" * 40_000
        async with connect(server.endpoint, token=server.token) as kv:
            assert await kv.get("a") is None


async def test_an_unread_stream_is_bounded_and_blocks_no_other(
    kv: Client, server: StubServer
) -> None:
    chunk = b"\x1a\x80\x80\x40" + bytes(1 << 20)  # A SnapshotResponse with a blob of 1 MiB.
    server.scripts = [[chunk] * 24]
    with await kv.open(rpcs.SNAPSHOT) as call:
        for _ in range(50):
            await kv.get("a")
        assert sum(map(len, call._stream.messages)) <= STREAM_WINDOW
        assert sum([len(response.blob) async for response in call]) == 24 << 20


async def test_a_servers_stream_limit_does_not_starve_calls() -> None:
    with closing(StubServer(max_concurrent_streams=1)) as server:
        server.scripts = [[m.WatchResponse(1, created=True), HANG]]
        async with connect(server.endpoint) as kv, kv.watch("a"):
            await kv.put("a", "b")


async def test_mistakes_are_caught_before_sending(kv: Client, server: StubServer) -> None:
    with pytest.raises(TypeError, match="takes a PutRequest, not a RangeRequest"):
        await kv.call(rpcs.PUT, op.get("a"))
    with pytest.raises(client.Rejected, match="invalid RangeRequest"):
        await kv.get("a", revision=2**63)
    with pytest.raises(TypeError, match=r"bytes.*\bint\b"):
        await kv.put("a", 1)
    with pytest.raises(TypeError, match="is not a condition"):
        await kv.txn(when=[True])
    with pytest.raises(ValueError, match="use `get`"):
        kv.range("a")
    assert not server.calls


def test_every_public_name_can_be_imported() -> None:
    assert [name for name in esker.client.__all__ if not hasattr(esker.client, name)] == []


def test_importing_the_client_does_not_import_the_server() -> None:
    code = "import sys, esker; esker.connect(); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    packages = {name.split(".")[1] for name in loaded if name.startswith("esker.")}
    assert packages == {"client", "protocol", "started"}
    assert not {"aiohttp", "lmdb", "click", "cryptography", "dns", "h2"} & set(loaded)


async def test_a_patient_client_waits_for_its_only_member_to_vote_again(server: StubServer) -> None:
    learner = Abort(9, STATUSES[member_errors.UnsupportedForLearner].text)
    server.scripts = [[learner], [learner], [m.PutResponse(5)]]
    async with connect(server.endpoint) as kv:
        with pytest.raises(client.UnsupportedForLearner):
            await kv.put("a", "b")
        assert (await kv.with_options(fail_fast=False).put("a", "b")).revision == 5


@pytest.mark.parametrize(
    ("failure", "expected", "code"),
    [
        (Abort(2, "etcdserver: duplicate key given in txn request"), client.Rejected, 3),
        (Abort(2, "etcdserver: requested lease not found"), client.LeaseNotFound, 5),
        (Abort(2, "etcdserver: request timed out"), client.OutcomeUnknown, 14),
        (Abort(8, "trying to send message larger than max (9 vs. 8)"), client.RequestTooLarge, 8),
        (
            Abort(8, "grpc: trying to send message larger than max (9 vs. 8)"),
            client.OutcomeUnknown,
            8,
        ),
    ],
)
async def test_the_errors_of_etcds_grpc_proxy(
    kv: Client, server: StubServer, failure: Abort, expected: type[client.Error], code: int
) -> None:
    server.scripts = [[failure]]
    with pytest.raises(expected) as raised:
        await kv.put("a", "b")
    assert raised.value.code == code


async def test_a_physical_compaction_outlasts_the_timeouts(server: StubServer) -> None:
    proceed = threading.Event()
    server.scripts = [[proceed, b""]]
    async with connect(server.endpoint, timeout=0.05, retry_timeout=0) as kv:
        compacting = asyncio.create_task(kv.compact(7, physical=True))
        await asyncio.wait([compacting], timeout=0.2)
        proceed.set()
        assert await compacting == 7


async def test_a_compaction_whose_response_was_lost_has_succeeded(
    kv: Client, server: StubServer, other: StubServer
) -> None:
    server.scripts = [[AMBIGUOUS[0]]]
    other.scripts = [[Abort(11, "etcdserver: mvcc: required revision has been compacted")]]
    assert await kv.compact(7) == 7


async def test_calls_beyond_the_stream_limit_wait_on_the_same_connection() -> None:
    with closing(StubServer(max_concurrent_streams=4)) as server:
        async with connect(server.endpoint, timeout=60, retry_timeout=60) as kv:
            calls = [asyncio.create_task(kv.put("a", str(number))) for number in range(60)]
            await until(lambda: server.requests)
            calls.pop().cancel()
            await asyncio.gather(*calls)
        assert {int(each.value) for each in server.requests} >= set(range(59))
        assert len(server.peers) == 1


async def test_a_queued_write_is_known_not_to_have_been_sent(other: StubServer) -> None:
    with closing(StubServer(max_concurrent_streams=1)) as server:
        server.scripts = [[HANG]]
        async with connect([server.endpoint, other.endpoint], timeout=60) as kv:
            stuck = asyncio.create_task(kv.put("a", "sent"))
            await until(lambda: server.requests)
            queued = asyncio.create_task(kv.put("a", "queued"))
            await asyncio.sleep(0)
            server.close()
            await queued
            with pytest.raises(client.OutcomeUnknown):
                await stuck
    assert other.requests == [op.put("a", "queued")]
