"""RPCs that a member forwards for its clients, and their failures."""

from __future__ import annotations

from typing import Any

import pytest

from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.protocol.errors import CopyFailed, MemberNotFound, MemberUnreachable
from esker.protocol.messages import EmptyMessage, MemberRequest
from esker.raft.net.transport import CallFailed, PeerUnavailable


class Wire:
    """A loopback transport. With `cut`, it is disconnected."""

    cut = False
    calls: PeerRpc

    async def call(self, member: int, kind: int, body: bytes, _seconds: float) -> bytes:
        if self.cut:
            raise PeerUnavailable("no connection")
        return await self.calls.serve(member, kind, body)


def connected() -> tuple[Wire, MemberForwarder]:
    wire: Any = Wire()
    wire.calls = PeerRpc(wire)
    members: Any = {1: "a member"}
    return wire, MemberForwarder(3, members, wire.calls)


async def test_successful_call() -> None:
    _, others = connected()

    async def respond() -> MemberRequest:
        return MemberRequest(7)

    others.register(PeerMethod.STATUS, respond)
    assert await others.ask(1, PeerMethod.STATUS, MemberRequest, 1.0) == MemberRequest(7)
    with pytest.raises(MemberNotFound):
        await others.ask(2, PeerMethod.STATUS, MemberRequest, 1.0)


async def test_client_learns_why_the_call_failed() -> None:
    wire, others = connected()

    async def fail() -> EmptyMessage:
        raise CopyFailed("the disk is full")

    others.register(PeerMethod.DEFRAGMENT, fail)
    with pytest.raises(MemberUnreachable, match="the disk is full"):
        await others.ask(1, PeerMethod.DEFRAGMENT, EmptyMessage, 1.0)
    with pytest.raises(CallFailed):
        await wire.calls.serve(1, PeerMethod.DEFRAGMENT, b"\xc0")
    wire.cut = True
    with pytest.raises(MemberUnreachable, match="no connection"):
        await others.ask(1, PeerMethod.DEFRAGMENT, EmptyMessage, 1.0)
