"""Which replies to the leader's probe get a member replaced."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from esker.node.api.messages import Member
from esker.node.membership.repair import Repairs
from esker.raft.net.handshake import VERSION, HelloReply, Verdict

MEMBERS = [Member(number, f"n{number}", [f"http://n{number}:1"]) for number in (1, 2, 3)]


def offer(**fields: object) -> bytes:
    return msgspec.msgpack.encode({"index": 0, "members": [], **fields})


@pytest.mark.parametrize(
    ("reply", "accepted"),
    [
        pytest.param(offer(new_id=9, name="n3"), 9, id="the member"),
        pytest.param(offer(new_id=9, name="renamed"), 9, id="the member, renamed"),
        pytest.param(offer(new_id=9, name="n2"), 0, id="another member at its address"),
        pytest.param(offer(new_id=-9), 0, id="negative ID"),
        pytest.param(b"\x81\xa1x" + b"\x91" * 60000 + b"\0", 0, id="deep nesting"),
        pytest.param(b"", 0, id="empty"),
    ],
)
async def test_only_a_valid_offer_from_the_probed_member_counts(
    reply: bytes, accepted: int
) -> None:
    async def ask(_urls: list[str], tell: bytes) -> list[HelloReply]:
        return [HelloReply(VERSION, Verdict.ACCEPTED)._replace(description=reply)]

    cluster: Any = SimpleNamespace(ask=ask, list=lambda: MEMBERS)
    repairs = Repairs(
        cluster, cluster, cluster, transport=cluster, discovery=cluster, description=bytes
    )
    assert await repairs._probe(MEMBERS[2]) == accepted
