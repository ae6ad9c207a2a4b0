"""How a leader serves its followers. It may delay appends that its last quorum did not need."""

from __future__ import annotations

import pytest

from esker.raft.core.conf_change import ConfChange, ConfChangeType
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import NOTICE
from esker.raft.core.progress import Progress
from tests.raft_status import status_of
from tests.unit.raft.core_fixture import Core


def leader(*responders: int) -> Core:
    """Return a leader whose followers have confirmed its first entry in this order."""
    core = Core(voters=(1, *sorted(responders)))
    core.node.campaign()
    for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        for member in responders:
            core.step(kind, member, 1)
    for member in responders:
        core.step(MessageType.APPEND_RESPONSE, member, 1, index=1)
    return core


def served_immediately(core: Core) -> list[int]:
    ready = core.node.ready(delay=lambda follower: True)
    core.storage.append(ready.entries)
    core.node.appended(ready.mark)
    return [message.to for message in ready.messages]


@pytest.mark.parametrize(
    ("responders", "quorum"), [((2,), [2]), ((3, 2), [3]), ((5, 2, 4, 3), [2, 5])]
)
def test_a_quorum_is_never_delayed(responders: tuple[int, ...], quorum: list[int]) -> None:
    core = leader(*responders)
    core.node.propose([b"a"])
    assert served_immediately(core) == quorum


def test_a_spare_follower_gets_one_append_and_replaces_a_silent_follower() -> None:
    core = leader(2, 3)
    for data in (b"a", b"b"):
        core.node.propose([data])
        assert served_immediately(core) == [2]
    core.node.send_delayed()
    assert [(each.to, len(each.entries)) for each in core.finish()] == [(3, 2)]
    core.step(MessageType.APPEND_RESPONSE, 3, 1, index=3)
    assert status_of(core.node).commit == 3
    core.node.propose([b"c"])
    assert served_immediately(core) == [3]


def test_a_commit_notice_gets_a_response_only_if_it_fails() -> None:
    core, follower = leader(2, 3), Core(member=2)
    core.node.propose([b"a"])
    core.finish()
    notice, _ = core.step(MessageType.APPEND_RESPONSE, 2, 1, index=2)
    assert (notice.to, notice.entries, notice.commit, notice.context) == (2, [], 2, NOTICE)
    follower.node.step(notice)
    assert [each.reject for each in follower.finish()] == [True]
    follower.step(MessageType.APPEND, 1, 1, entries=core.node.raft.log.entries(1, 3, 100))
    follower.node.step(notice)
    assert (follower.finish(), status_of(follower.node).commit) == ([], 2)


def test_the_only_follower_that_is_left_is_not_spare() -> None:
    core = leader(2, 3)
    core.node.apply_conf_change(ConfChange(ConfChangeType.REMOVE, 2))
    core.node.propose([b"a"])
    assert served_immediately(core) == [3]


# -- rejections


def test_a_follower_that_has_lost_an_acknowledged_entry_is_not_probed_again_immediately() -> None:
    """It would reject the same append again, as fast as the network allows."""
    progress = Progress(next=8, max_inflight=1, max_inflight_bytes=1)
    progress.maybe_update(7)
    progress.become_probe()
    progress.paused = True
    assert not progress.maybe_decrease(rejected=7, hint=6)
    assert (progress.match, progress.next, progress.paused) == (7, 8, True)
