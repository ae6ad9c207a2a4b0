"""Consensus: the order in which proposals reach the log."""

from __future__ import annotations

from unittest.mock import patch

from esker.node.api.messages import PutRequest
from esker.raft.core.errors import ProposalDropped
from tests.unit.node.lone_member import LoneMember


async def test_a_new_proposal_does_not_overtake_a_held_one() -> None:
    """The lease clock relies on this: a checkpoint must not follow the renewal that clears it."""
    member = LoneMember()
    consensus = member.parts.consensus
    responses: list[object] = []
    with patch.object(member.driver, "propose", side_effect=ProposalDropped("a transfer")):
        consensus.propose(PutRequest(b"key", b"first"), lambda _: responses.append("first"))
    consensus.propose(PutRequest(b"key", b"second"), lambda _: responses.append("second"))
    consensus.sweep()
    member.driver.apply()
    assert responses == ["first", "second"]
