"""The contract of RawNode: rejected messages, facts handed out once, and durable entries."""

from __future__ import annotations

import msgspec
import pytest

from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    decode_conf_change,
    encode_conf_change,
)
from esker.raft.core.config import Config
from esker.raft.core.errors import (
    ConfChangeRejected,
    Diverged,
    EntriesLost,
    ProposalDropped,
    StepRejected,
)
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.core.ready import HardState, ReadState
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Entry, Snapshot
from tests.raft_status import status_of
from tests.unit.raft.core_fixture import Core, append


@pytest.mark.parametrize(
    "message",
    [
        Message(type=MessageType.HEARTBEAT, to=2, sender=3, term=1),
        Message(type=MessageType.HEARTBEAT, to=1, sender=1, term=1),
        Message(type=MessageType.HEARTBEAT, to=1, sender=0, term=1),
        Message(type=MessageType.HEARTBEAT, to=1, sender=2, term=0),
        Message(type=MessageType.PROPOSE, to=1, sender=2, term=4, entries=[Entry(0, 0)]),
        Message(type=MessageType.PROPOSE, to=1, sender=2),
        Message(type=MessageType.SNAPSHOT, to=1, sender=2, term=1),
        Message(type=MessageType.SNAPSHOT, to=1, sender=2, term=1, snapshot=Snapshot()),
        Message(type=99, to=1, sender=2, term=1),
        Message(type=0, to=1, sender=2, term=1),
        append(1, 0, 0, [Entry(1, 2)]),
        append(1, 0, 0, [Entry(1, 1), Entry(1, 3)]),
        append(1, 0, 0, [Entry(2, 1)]),
        append(2, 0, 0, [Entry(2, 1), Entry(1, 2)]),
        append(1, 1, 2, []),
        append(1, -1, 0, []),
    ],
)
def test_an_impossible_message_is_rejected_and_changes_nothing(message: Message) -> None:
    core = Core()
    before = status_of(core.node)
    with pytest.raises(StepRejected):
        core.node.step(message)
    assert status_of(core.node) == before
    assert not core.node.has_ready()


def test_a_second_leader_in_a_term_is_rejected() -> None:
    core = Core()
    core.lead()
    with pytest.raises(StepRejected):
        core.step(MessageType.HEARTBEAT, 2, 1)
    assert core.role == Role.LEADER


def test_an_acknowledgement_past_the_end_is_rejected() -> None:
    core = Core()
    core.lead()
    with pytest.raises(StepRejected):
        core.step(MessageType.APPEND_RESPONSE, 2, 1, index=50)
    assert status_of(core.node).commit == 0


def test_a_commit_past_the_last_index_stops_the_member() -> None:
    """This member has acknowledged these entries, and then lost them from its log."""
    core = Core(terms=(1,))
    with pytest.raises(EntriesLost, match=r"entry 2\b.* 1$"):
        core.step(MessageType.HEARTBEAT, 2, 1, commit=2, log_term=1)


def test_a_heartbeat_does_not_commit_the_stale_entries_of_an_older_copy() -> None:
    """The member had replaced entry 2 and acknowledged that. Then its disk went back in time."""
    core = Core(terms=(1, 1))
    with pytest.raises(EntriesLost, match="entry 2 of term 2"):
        core.step(MessageType.HEARTBEAT, 2, 2, commit=2, log_term=2)
    assert status_of(core.node).commit == 0


def test_an_entry_overwritten_twice_is_not_durable_by_its_first_write() -> None:
    """Entry x of term 1 is replaced by y of term 2, and then by x again. The first write of x says
    nothing
    about the last one.
    """
    core = Core()
    marks = []
    for message in (
        append(1, 0, 0, [Entry(1, 1, 0, b"base"), Entry(1, 2, 0, b"x")]),
        append(2, 1, 1, [Entry(2, 2, 0, b"y")]),
        append(3, 1, 1, [Entry(1, 2, 0, b"x"), Entry(3, 3)], commit=3),
    ):
        core.node.step(message)
        ready = core.take()
        marks.append(ready.mark)
        assert not ready.committed
    for mark in marks[:2]:
        core.node.appended(mark)
        assert not core.node.has_ready(), "nothing of this is durable"
    core.node.appended(marks[2])
    assert [entry.data for entry in core.node.ready().committed] == [b"base", b"x", b""]


def test_must_sync_for_entries_term_and_vote_but_not_for_a_commit() -> None:
    core = Core()
    core.node.step(append(1, 0, 0, [Entry(1, 1)]))
    ready = core.take()
    assert ready.must_sync
    core.node.appended(ready.mark)
    core.node.step(append(1, 1, 1, [], commit=1))
    ready = core.take()
    assert ready.hard_state == HardState(1, 0, 1)
    assert not ready.must_sync


def test_a_dropped_proposal_leaves_no_trace() -> None:
    core = Core()
    with pytest.raises(ProposalDropped):
        core.node.propose([b"a", b"b"])
    assert not core.node.has_ready()
    core.lead()
    before = status_of(core.node)
    with pytest.raises(ProposalDropped):
        core.node.propose_conf_change(b"\xc1 not a change")
    assert status_of(core.node) == before


V, L, R = ConfChangeType.ADD_VOTER, ConfChangeType.ADD_LEARNER, ConfChangeType.REMOVE


def test_a_conf_change_keeps_its_stored_layout() -> None:
    stored = b"\x93\x91\x92\x01\x04\x00\xc4\x03who"
    assert encode_conf_change(ConfChange(L, 4, b"who")) == stored
    assert decode_conf_change(stored) == ConfChange(L, 4, b"who")


@pytest.mark.parametrize(
    "fields",
    [[[], 0, b""], [[[V, 4], [R, 3]], 0, b""], [[[V, 4]], 2, b""], [[[9, 4]], 0, b""], []],
)
def test_joint_and_malformed_conf_changes_are_rejected(fields: list[object]) -> None:
    with pytest.raises(ConfChangeRejected):
        decode_conf_change(msgspec.msgpack.encode(fields))


@pytest.mark.parametrize("change", [ConfChange(V, 0), ConfChange(R, 1), ConfChange(L, 1)])
def test_a_rejected_change_leaves_the_configuration_unchanged(change: ConfChange) -> None:
    core = Core()
    for member in (2, 3):
        core.node.apply_conf_change(ConfChange(R, member))
    with pytest.raises(ConfChangeRejected):
        core.node.apply_conf_change(change)
    assert status_of(core.node).conf_state == ConfState((1,))
    core.node.check_invariants()


def test_a_snapshot_takes_effect_when_it_is_applied() -> None:
    """Until then older entries may still be applied, and they change the old configuration."""
    core = Core(terms=(1,))
    snapshot = Snapshot(9, 2, ConfState((1, 4)))
    core.node.step(Message(type=MessageType.SNAPSHOT, to=1, sender=2, term=2, snapshot=snapshot))
    ready = core.node.ready()
    assert ready.snapshot == snapshot
    assert not ready.committed
    core.storage.apply_snapshot(snapshot)
    core.node.appended(ready.mark)
    assert status_of(core.node).conf_state == ConfState((1, 2, 3))
    core.node.campaign()
    assert core.role == Role.FOLLOWER, "it does not know its configuration yet"
    core.node.applied(9)
    assert status_of(core.node).conf_state == snapshot.conf_state


def test_a_rejected_vote_tells_the_commit_index() -> None:
    """A removed member may have the longest log. Without this, it could block the elections of
    members
    that do not know of its removal.
    """
    core = Core(terms=(1, 1, 1), hard_state=HardState(1, 0, 1))
    core.node.campaign()
    core.finish()
    core.step(MessageType.PRE_VOTE_RESPONSE, 2, 1, reject=True, commit=3, log_term=1)
    assert status_of(core.node).commit == 3
    core.step(MessageType.PRE_VOTE_RESPONSE, 3, 1, reject=True, commit=9, log_term=1)
    assert status_of(core.node).commit == 3, "this log has no entry 9"


def test_only_a_leader_knows_how_much_each_member_has() -> None:
    core = Core()
    assert core.node.matches() == {}
    core.lead()
    core.step(MessageType.APPEND_RESPONSE, 2, core.term, index=1)
    assert core.node.matches() == {1: 1, 2: 1, 3: 0}


# -- a log that contradicts the leader's in a way that only lost promises can explain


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


# -- reads after a restart, before a leader knows what is committed


def test_the_only_voter_holds_reads_until_its_whole_log_is_committed_again() -> None:
    """Only entries are synced, not commits. So the commit index on disk may be behind the one that
    clients were told.
    """
    storage = MemoryStorage()
    storage.apply_snapshot(Snapshot(1, 1, ConfState(voters=(1,))))
    storage.append([Entry(2, 2, 0, b"acknowledged"), Entry(2, 3, 0, b"acknowledged, too")])
    storage.set_hard_state(HardState(term=2, vote=1, commit=1))
    node = RawNode(Config(id=1, jitter=lambda n: 0, applied=1), storage)
    node.campaign()
    node.read_index(7)
    confirmed: list[ReadState] = []
    for _ in range(10):
        if not node.has_ready():
            break
        ready = node.ready()
        storage.append(ready.entries)
        confirmed += ready.read_states
        if not confirmed:
            node.read_index(8)
        if ready.mark is not None:
            node.appended(ready.mark)
        if ready.committed:
            node.applied(ready.committed[-1].index)
    assert confirmed, "the reads were never confirmed"
    assert min(read.index for read in confirmed) >= 3
