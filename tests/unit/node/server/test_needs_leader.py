"""A member without a leader rejects requests with the header `Grpc-Metadata-hasleader: true`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from esker.protocol.messages import LeaseGrantRequest
from tests.unit.node.access_matrix import TABLE, Row
from tests.unit.node.lone_member import LoneMember

NO_LEADER = (503, "etcdserver: no leader")


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember(election_timeout=100, heartbeat_interval=10)
    await member.change(LeaseGrantRequest(60, 7))
    await member.start()
    yield member
    await member.stop()


async def outcome(member: LoneMember, row: Row, **headers: str) -> tuple[int, str]:
    status, response = await member.ask(row.path, row.body, **headers)
    error = response.get("error", "")
    return status, error["message"] if isinstance(error, dict) else error


async def test_every_route_rejects_the_request(member: LoneMember) -> None:
    member.driver.leader = 0
    for row in {row.path: row for row in TABLE}.values():
        assert await outcome(member, row, Grpc_Metadata_hasleader="true") == NO_LEADER, row


async def test_a_client_without_the_header_is_served(member: LoneMember) -> None:
    read = Row(None, "/kv/range", {"key": "YQ==", "serializable": True})  # type: ignore[arg-type]
    assert await outcome(member, read, Grpc_Metadata_hasleader="true") == (200, "")
    member.driver.leader = 0
    for headers in ({}, {"Grpc_Metadata_hasleader": "TRUE"}, {"Grpc_Metadata_hasleader": ""}):
        assert await outcome(member, read, **headers) == (200, "")


async def test_an_election_without_a_winner_ends_with_the_error(member: LoneMember) -> None:
    read = Row(None, "/kv/range", {"key": "YQ==", "serializable": True})  # type: ignore[arg-type]
    member.parts.consensus.sweep()
    member.driver.leader, member.driver.confirms = 0, False
    assert await outcome(member, read, Grpc_Metadata_hasleader="true") == NO_LEADER
    await asyncio.sleep(0.01)  # A timer can fire slightly early.
    assert not member.parts.consensus.electing, "the request has not waited"
    member.driver.confirm()  # A leader's late confirmation must not cause a second response.
    assert await outcome(member, read) == (200, "")


async def test_after_the_election_a_request_waits_for_the_entry_of_its_token() -> None:
    member = LoneMember(election_timeout=50, heartbeat_interval=5)
    member.driver.leader, member.driver.confirms = 0, False
    results: list[object] = []
    member.parts.consensus.after_election(results.append)
    member.driver.leader = 5
    await asyncio.sleep(0.1)  # The election timeout passes.
    assert results == []
    member.driver.confirm()
    assert results == [None]
