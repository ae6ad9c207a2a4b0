"""What a starting member remembers between two rounds of asking."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

import pytest
from msgspec.structs import replace

from esker.node.membership.facts import Condition, Directory
from esker.node.membership.peers import describe
from esker.node.membership.survey import Survey, ask
from esker.raft.net.discovery import Discovery
from esker.raft.net.sockets import PlainSockets
from esker.testing import free_port
from tests.unit.node.membership.world import flags_of, real_state


async def test_what_a_process_has_told_ends_when_another_takes_its_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a rolling restore, the old cluster would otherwise seem to run beside the new one."""
    monkeypatch.setattr("esker.node.membership.survey.TOLD_SECONDS", 600)
    own_url, peer_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = flags_of("n1", "only itself")._replace(peers={"n2": frozenset([peer_url])})
    discovery, peer = Discovery(PlainSockets()), replace(real_state("n2"), process=1)
    survey = Survey(flags, discovery, lambda *_: False, process=9, new_id=0, former=None)

    async def heard() -> list[int]:
        reports = (await survey.ask(Directory(Condition.EMPTY))).reports
        return [report.state.process for report in reports]

    async with (
        survey.listening([own_url]),
        discovery.answering([peer_url], lambda: describe(peer), lambda _: None),
    ):
        await ask(discovery, [own_url], describe(peer))
        while await heard() != [1, 1]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        peer = replace(peer, cluster=7, process=2)
        assert await heard() == [2]


@pytest.mark.parametrize("headers", [b"X-Etcd-Cluster-Id: c1\r\nX-Server-From: 2a\r\n", b""])
async def test_etcd_is_known_by_its_headers_and_remembered(
    headers: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A browser or a scanner may request the same path."""
    flags, discovery, port = flags_of("n1", "only itself"), Discovery(PlainSockets()), free_port()
    survey = Survey(flags, discovery, lambda *_: False, process=9, new_id=0, former=None)
    async with survey.listening([f"http://127.0.0.1:{port}"]):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer), suppress(ConnectionResetError):
            writer.write(b"GET /raft/stream/message/2a HTTP/1.1\r\n%b\r\n" % headers)
            await reader.read()
    monkeypatch.setattr("esker.node.membership.survey.TOLD_SECONDS", 600)
    assert (await survey.ask(Directory(Condition.EMPTY))).is_dialed_by_etcd == bool(headers)
    monkeypatch.setattr("esker.node.membership.survey.TOLD_SECONDS", 0)
    later = await survey.ask(Directory(Condition.EMPTY))
    assert not later.is_dialed_by_etcd
    assert later.was_reached == later.is_claimed_by_etcd == bool(headers)
