"""How a member without data finds its identity in a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest

from esker.node.api.messages import Member
from esker.node.apply.members import new_id
from esker.node.config.load import load
from esker.node.config.settings import NodeConfig
from esker.node.membership.join import find_cluster
from esker.node.membership.peers import Description
from esker.node.storage.bootstrap import DataLost, MemberIdentity
from esker.raft.net.discovery import Discovery
from esker.raft.net.handshake import VERSION, HelloReply, Verdict
from esker.raft.net.sockets import PlainSockets
from esker.raft.wal.disk import OsDisk

CLUSTER = 7
FIRST = new_id(["http://n3:1"], NodeConfig().initial_cluster_token)
"""n3's ID as an initial member."""
OTHERS = [Member(1, "n1", ["http://n1:1"]), Member(2, "n2", ["http://n2:1"])]


def ours(number: int, name: str = "", url: str = "http://n3:1") -> Member:
    return Member(number, name, [url])


async def place(
    monkeypatch: pytest.MonkeyPatch, root: Path, found: list[tuple[int, Member]]
) -> MemberIdentity | None:
    """Find n3's identity. Each peer has a log of a different length, and its own record of n3."""

    async def ask(_self: Discovery, _urls: Iterable[str]) -> list[HelloReply]:
        answer = HelloReply(VERSION, Verdict.ACCEPTED, CLUSTER)
        descriptions = [Description(index, [*OTHERS, each]) for index, each in found]
        return [answer._replace(description=msgspec.msgpack.encode(each)) for each in descriptions]

    monkeypatch.setattr(Discovery, "ask", ask)
    flags = {
        "name": "n3",
        "data-dir": str(root / "data"),
        "initial-cluster": "n1=http://n1:1,n2=http://n2:1,n3=http://n3:1",
        "initial-cluster-state": "existing",
        "initial-advertise-peer-urls": "http://n3:1",
        "listen-peer-urls": "http://127.0.0.1:0",
    }
    settings = load([f"--{name}={text}" for name, text in flags.items()], {})
    return await find_cluster(settings, OsDisk(), Discovery(PlainSockets()))


@pytest.mark.parametrize("backwards", [False, True])
async def test_a_member_that_was_replaced_starts_as_the_new_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, backwards: bool
) -> None:
    """A lagging peer still lists the removed member."""
    found = [(10, ours(FIRST, "n3")), (12, ours(4))]
    identity = await place(monkeypatch, tmp_path, found[::-1] if backwards else found)
    assert identity is not None and identity.member_id == 4


@pytest.mark.parametrize("late", [ours(FIRST, "n3"), ours(FIRST, "n3", "http://moved:1")])
@pytest.mark.parametrize("backwards", [False, True])
async def test_a_member_that_has_started_before_is_rejected(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, late: Member, backwards: bool
) -> None:
    """A lagging peer does not know yet that this member has started."""
    found = [(10, ours(FIRST)), (12, late)]
    with pytest.raises(DataLost, match="has started before"):
        await place(monkeypatch, tmp_path, found[::-1] if backwards else found)
