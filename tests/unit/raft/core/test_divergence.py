"""A follower whose log contradicts the leader's in a way that only lost promises can explain."""

from __future__ import annotations

import pytest

from esker.raft.core.errors import Diverged
from esker.raft.core.message import Message, MessageType
from esker.raft.core.types import ConfState, Entry, HardState, Snapshot
from tests.unit.raft.core_fixture import Core


def follower(commit: int = 4) -> Core:
    core = Core(terms=(1, 3, 3, 3), hard_state=HardState(3, 0, commit))
    core.finish()
    return core


@pytest.mark.parametrize(
    ("index", "log_term", "entries", "commit"),
    [
        pytest.param(2, 3, [Entry(4, 3)], 4, id="replaces a committed entry"),
        pytest.param(4, 4, [], 4, id="follows another entry"),
        pytest.param(9, 2, [], 4, id="an older term at a later index"),
        pytest.param(1, 1, [Entry(3, 2, 0, b"other")], 4, id="same term, other data"),
        pytest.param(1, 1, [Entry(3, 2, 0, b"other")], 1, id="not known to be committed here"),
    ],
)
def test_a_conflicting_append_stops_the_follower(
    index: int, log_term: int, entries: list[Entry], commit: int
) -> None:
    core = follower(commit)
    with pytest.raises(Diverged):
        core.step(
            MessageType.APPEND, 2, 4, index=index, log_term=log_term, entries=entries, commit=9
        )
    assert core.log_terms() == [1, 3, 3, 3]


@pytest.mark.parametrize(("index", "term"), [(3, 4), (9, 2)])
def test_a_conflicting_snapshot_stops_the_follower(index: int, term: int) -> None:
    snapshot = Snapshot(index, term, ConfState(voters=(1, 2, 3)))
    with pytest.raises(Diverged):
        follower().step(MessageType.SNAPSHOT, 2, 4, snapshot=snapshot)


def test_a_leader_whose_conflicting_entry_is_not_committed_gets_no_help_and_no_trust() -> None:
    core = follower()
    append = {"index": 2, "log_term": 3, "entries": [Entry(4, 3)], "commit": 2}
    assert core.step(MessageType.APPEND, 2, 4, **append) == []
    raft = core.node.raft
    response = Message(type=MessageType.READ_INDEX_RESPONSE, to=1, sender=2, term=4, index=3)
    core.node.step(response)
    assert raft.read_states == []
    (accepted,) = core.step(MessageType.APPEND, 3, 5, index=4, log_term=3, entries=[Entry(5, 5)])
    assert (accepted.reject, accepted.index) == (False, 5)
