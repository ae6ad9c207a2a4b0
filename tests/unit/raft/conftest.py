"""Fixtures of the raft tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.faulty_disk import FaultyDisk
from tests.unit.raft.driver_fixture import Node, StartNode
from tests.unit.raft.transport_fixture import Member, StartMember


@pytest_asyncio.fixture
async def start_member() -> AsyncIterator[StartMember]:
    """Start members. Afterwards stop them all, and check that no task of theirs has failed."""
    members: list[Member] = []

    async def start(number: int, **options: object) -> Member:
        member = Member(number, **options)
        members.append(member)
        await member.transport.start(member.recorder)
        return member

    yield start
    for member in members:
        await member.transport.stop()
    assert [member.recorder.errors for member in members] == [[] for _ in members]


@pytest_asyncio.fixture
async def start_node() -> AsyncIterator[StartNode]:
    """Start nodes. Afterwards stop them, and check that no node has failed."""
    nodes: list[Node] = []

    async def start(**options: object) -> Node:
        nodes.append(Node(**options))
        await nodes[-1].driver.start()
        return nodes[-1]

    yield start
    for node in nodes:
        node.wal.immediate = True
        node.wal.write()
        await node.driver.stop()
    assert [error for node in nodes for error in node.errors] == []


@pytest_asyncio.fixture
async def one(start_member: StartMember) -> Member:
    return await start_member(1)


@pytest_asyncio.fixture
async def two(start_member: StartMember) -> Member:
    return await start_member(2)


@pytest_asyncio.fixture
async def node(start_node: StartNode) -> Node:
    return await start_node()


@pytest.fixture
def disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_dir("/member")
    disk.sync_dir("/")
    return disk
