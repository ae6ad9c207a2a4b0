"""The work of the driver for each Ready, with one member at a time."""

from __future__ import annotations

import asyncio

import pytest

from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    encode_conf_change,
)
from esker.raft.core.config import Config
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.kinds import EntryType, MessageType
from esker.raft.core.message import Message
from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.driver import RaftDriver
from esker.raft.driver.ticker import Ticker
from esker.raft.wal.replay import WalState
from esker.raft.wal.wal import WalFailed
from tests.unit.raft import core_fixture
from tests.unit.raft.driver_fixture import (
    NEVER,
    Machine,
    MemoryTransport,
    Node,
    RecordingWal,
    StartNode,
    reject_call,
)
from tests.waiting import turns


def types(transport: MemoryTransport) -> list[MessageType]:
    """The types of the messages sent since the last call."""
    sent = [message.type for message in transport.sent]
    transport.sent.clear()
    return sent


def append(*entries: Entry, commit: int = 0, index: int = 0) -> Message:
    """An append from member 2, the leader of term 1."""
    before = entries[0].index - 1 if entries else index
    return core_fixture.append(1, before, min(1, before), list(entries), commit)


def line(index: int, data: bytes = b"x") -> Entry:
    return Entry(1, index, EntryType.NORMAL, data)


async def lead(start_node: StartNode, **options: object) -> Node:
    """Member 1 as leader of term 1. The test plays the other members. Nothing is written yet."""
    node = await start_node(**options)
    node.campaign()
    await turns(4)
    for type_ in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        node.wal.write()
        await turns(4)
        for voter in (2, 3):
            await node.deliver(Message(type=type_, to=1, sender=voter, term=1))
    assert node.leads
    types(node.transport)
    return node


async def acknowledge(node: Node, index: int, sender: int = 2) -> None:
    kind = MessageType.APPEND_RESPONSE
    await node.deliver(Message(type=kind, to=1, sender=sender, term=1, index=index))


# -- the order of writes and messages


async def test_a_vote_is_sent_after_it_is_durable(node: Node) -> None:
    await node.deliver(Message(type=MessageType.VOTE, to=1, sender=2, term=5))
    assert node.wal.jobs == [(WalJob(HardState(5, 2, 0), [], None), True)]
    assert node.transport.sent == []
    node.wal.write()
    assert types(node.transport) == [MessageType.VOTE_RESPONSE]
    assert node.driver.term == 5


async def test_entries_are_acknowledged_and_applied_after_they_are_durable(node: Node) -> None:
    await node.deliver(append(line(1), line(2), commit=2))
    (job, sync), *others = node.wal.jobs
    assert ([entry.index for entry in job.entries], sync, others) == ([1, 2], True, [])
    assert node.transport.sent == []
    assert node.machine.batches == []
    node.wal.write()
    assert types(node.transport) == [MessageType.APPEND_RESPONSE]
    assert node.machine.batches == [[1, 2]]
    assert (node.status().applied, node.driver.commit_index) == (2, 2)


@pytest.mark.parametrize("watched", [False, True])
async def test_a_follower_says_whether_its_clients_watch(node: Node, watched: bool) -> None:
    node.machine.watched = watched
    await node.deliver(Message(type=MessageType.HEARTBEAT, to=1, sender=2, term=1))
    assert [message.eager for message in node.transport.sent] == [watched]


async def test_responses_keep_the_order_of_the_writes(node: Node) -> None:
    await node.deliver(append(line(1)))
    # This message brings nothing new, but its response covers an entry that is being written.
    await node.deliver(append(line(1)))
    await node.deliver(append(line(2)))
    assert node.transport.sent == []
    for expected in (1, 1, 2):
        node.wal.write(1)
        assert [message.index for message in node.transport.sent] == [expected]
        types(node.transport)
    assert [sync for _, sync in node.wal.jobs] == [True, False, True]


async def test_a_leader_greets_a_member_that_is_connected_again(start_node: StartNode) -> None:
    node = await lead(start_node)
    types(node.transport)
    node.transport.receiver.connected(3)
    await turns(4)
    assert [(each.type, each.to) for each in node.transport.sent] == [(MessageType.HEARTBEAT, 3)]


async def test_proposals_of_a_loop_iteration_are_one_batch(start_node: StartNode) -> None:
    node = await lead(start_node)
    node.wal.write()
    await acknowledge(node, 1)
    await acknowledge(node, 1, sender=3)
    jobs, batches = len(node.wal.jobs), node.transport.batches
    for number in range(100):
        node.driver.propose(b"line", number)
    await turns(4)
    assert len(node.wal.jobs) == jobs + 1
    assert len(node.wal.jobs[-1][0].entries) == 100
    assert node.transport.batches == batches + 1


# -- proposals


async def test_without_a_leader_proposals_are_dropped_immediately(node: Node) -> None:
    with pytest.raises(ProposalDropped):
        node.driver.propose(b"line", 1)
    with pytest.raises(ProposalDropped):
        node.driver.propose_conf_change(ConfChange(ConfChangeType.ADD_VOTER, 4))


async def test_the_ids_of_rejected_proposals_are_reported(start_node: StartNode) -> None:
    node = await lead(start_node, max_uncommitted_bytes=1000, max_message_bytes=400)
    for number in range(5):
        node.driver.propose(bytes(300), number)
    await turns(4)
    # Each batch has one proposal. The first 900 bytes fit, and the others do not.
    assert node.machine.rejected == [3, 4]


async def test_a_leader_whose_log_is_full_drops_proposals(start_node: StartNode) -> None:
    node = await lead(start_node, log_bytes_max=1000)
    for number in range(2):
        node.driver.propose(bytes(1000), number)
        await turns(4)
    await node.deliver(Message(type=MessageType.PROPOSE, to=1, sender=2, entries=[line(0)]))
    assert (node.machine.rejected, node.status().last_index) == ([1], 2)


async def test_a_full_log_waits_for_the_state_machine(start_node: StartNode) -> None:
    node = await start_node(log_bytes_max=1000, catch_up_bytes=500)
    node.wal.immediate = True
    await node.deliver(append(line(1, bytes(1000))))
    await node.deliver(append(line(2), commit=2))
    assert node.status().last_index == 2, "this entry may be needed to commit the first"
    await node.deliver(append(line(3)))
    assert node.status().last_index == 2
    node.checkpoint(2)
    await node.deliver(append(line(3)))
    assert node.status().last_index == 3


async def test_a_follower_gets_the_log_a_window_at_a_time(start_node: StartNode) -> None:
    node = await lead(start_node, max_message_bytes=100, max_inflight_bytes=300)
    await acknowledge(node, 1)
    for number in range(10):
        node.driver.propose(bytes(100), number)
    await turns(4)
    assert [each.index for each in node.transport.sent if each.to == 2 and each.entries] == [
        1,
        2,
        3,
    ]


async def test_a_second_configuration_change_is_dropped(start_node: StartNode) -> None:
    """It would become an empty entry, and its proposer would wait forever."""
    node = await lead(start_node)
    node.wal.write()
    await acknowledge(node, 1)
    node.driver.propose_conf_change(ConfChange(ConfChangeType.ADD_LEARNER, 4))
    with pytest.raises(ProposalDropped):
        node.driver.propose_conf_change(ConfChange(ConfChangeType.ADD_LEARNER, 5))


async def test_forwarded_batches_fit_into_a_message(start_node: StartNode) -> None:
    node = await start_node(max_message_bytes=1000)
    await node.deliver(append(line(1)))
    node.wal.write()
    types(node.transport)
    node.transport.since[node.driver.leader] = 0.0
    for size in (400, 400, 400, 3000, 10):
        node.driver.propose(bytes(size), size)
    await turns(4)
    sizes = [[len(entry.data) for entry in message.entries] for message in node.transport.sent]
    assert sizes == [[400, 400], [400], [3000], [10]]
    assert types(node.transport) == [MessageType.PROPOSE] * 4


UNREADABLE_CHANGE = ConfChange(ConfChangeType.ADD_VOTER, 4, context=b"unreadable")


@pytest.mark.parametrize(
    "entry",
    [
        Entry(0, 0, EntryType.NORMAL, b"unreadable line"),
        Entry(0, 0, EntryType.CONF_CHANGE, b"\xc1"),
        Entry(0, 0, EntryType.CONF_CHANGE, encode_conf_change(UNREADABLE_CHANGE)),
        Entry(0, 0, 2, b"good"),
    ],
)
async def test_a_message_with_an_unreadable_proposal_is_rejected_as_a_whole(
    start_node: StartNode, entry: Entry
) -> None:
    node = await lead(start_node)
    node.wal.write()
    good = Entry(0, 0, EntryType.NORMAL, b"good")
    last = node.status().last_index
    await node.deliver(Message(type=MessageType.PROPOSE, to=1, sender=2, entries=[good, entry]))
    assert node.status().last_index == last
    await node.deliver(Message(type=MessageType.PROPOSE, to=1, sender=2, entries=[good]))
    assert node.status().last_index == last + 1


# -- applying


async def test_configuration_changes_are_applied_alone(node: Node) -> None:
    change = encode_conf_change(ConfChange(ConfChangeType.ADD_LEARNER, 4))
    bad = encode_conf_change(ConfChange(ConfChangeType.REMOVE, 0))
    entries = [
        line(1),
        Entry(1, 2, EntryType.CONF_CHANGE, change),
        line(3),
        line(4),
        Entry(1, 5, EntryType.CONF_CHANGE, bad),
    ]
    await node.deliver(append(*entries, commit=5))
    node.wal.write()
    assert node.machine.batches == [[1], [2], [3, 4], [5]]
    assert node.machine.lines == [b"x", b"x", b"x", b"rejected"]
    assert node.driver.conf_state == ConfState(voters=(1, 2, 3), learners=(4,))


async def test_a_configuration_waits_until_its_commit_is_durable(node: Node) -> None:
    """In all other cases a commit index alone is not written."""
    change = encode_conf_change(ConfChange(ConfChangeType.REMOVE, 3))
    await node.deliver(append(line(1), Entry(1, 2, EntryType.CONF_CHANGE, change), line(3)))
    node.wal.write()
    await node.deliver(append(index=3, commit=3))
    assert node.machine.batches == [[1]]
    assert node.wal.jobs[1:] == [(WalJob(HardState(1, 0, 3)), True)]
    await node.deliver(append(index=3, commit=3))
    assert [job.hard_state for job, _ in node.wal.jobs[2:]] == [None], "it is requested once"
    node.wal.write()
    await turns(4)
    assert node.machine.batches == [[1], [2], [3]]


# -- failure


async def test_broken_machine_silences_the_driver_once(node: Node) -> None:

    def burst(entry: Entry) -> None:
        raise RuntimeError("cannot apply")

    node.machine.on_apply = burst
    await node.deliver(append(line(1), commit=1))
    types(node.transport)
    node.wal.write()
    node.receive(append(line(2), commit=2))
    node.driver.fail(RuntimeError("later"))
    await turns(4)
    assert [str(error) for error in node.errors] == ["cannot apply"]
    assert types(node.transport) == [MessageType.APPEND_RESPONSE]
    with pytest.raises(ProposalDropped):
        node.driver.propose(b"line", 1)
    node.errors.clear()


async def test_after_a_failure_of_the_wal_no_message_is_sent(
    start_node: StartNode, caplog: pytest.LogCaptureFixture
) -> None:
    node = await lead(start_node)
    try:
        raise WalFailed("no space left")
    except WalFailed as error:
        node.driver.fail(error)
    types(node.transport)
    node.wal.write()
    await acknowledge(node, 1)
    assert node.transport.sent == []
    assert [type(error) for error in node.errors] == [WalFailed]
    assert "raft stops: no space left" in caplog.text
    assert "Traceback" not in caplog.text, "where in the program a disk fails says nothing"
    node.errors.clear()


async def test_stop_does_not_wait_for_a_dead_disk(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("esker.raft.driver.wal_queue.FLUSH_SECONDS", 0.01)
    node = await lead(start_node)
    await node.driver.stop()
    assert "shutting down without it" in caplog.text


@pytest.mark.parametrize("applied", [4, 8])
async def test_machine_without_its_entries_is_rejected(applied: int) -> None:
    state = WalState(b"", HardState(1, 0, 7), Snapshot(5, 1), [line(6), line(7)])
    with pytest.raises(ValueError, match=f"index {applied},.* 5 to 7"):
        RaftDriver(
            DriverConfig(core=Config(id=1, jitter=lambda n: 0)),
            state=state,
            applied=applied,
            conf_state=ConfState((1,)),
            wal=RecordingWal(),
            transport=MemoryTransport(),
            snapshots=None,
            state_machine=Machine(),
            serve=reject_call,
            on_fatal=lambda error: None,
        )


# -- the clock


async def test_a_member_campaigns_early_only_if_it_reaches_a_quorum(node: Node) -> None:
    for reached, expected in (({}, []), ({3: 0.0}, [MessageType.PRE_VOTE] * 2)):
        node.transport.since = reached
        for _ in range(3):
            node.tick()
        await turns(4)
        node.wal.write()
        assert types(node.transport) == expected


async def test_a_leader_that_is_gone_is_replaced_within_a_tick(node: Node) -> None:
    await node.deliver(Message(type=MessageType.HEARTBEAT, to=1, sender=2, term=1))
    node.transport.receiver.gone(2)
    node.tick()
    await turns(4)
    node.wal.write()
    assert MessageType.PRE_VOTE in types(node.transport)
    assert node.machine.leaders_gone == [1]


async def test_leader_with_a_stalled_disk_hands_over(start_node: StartNode) -> None:
    node = await lead(start_node)
    node.wal.write()
    await acknowledge(node, 1, sender=3)
    node.driver.propose(b"line", 1)
    await turns(4)
    await acknowledge(node, 2, sender=3)
    types(node.transport)
    node.transport.since = {2: 20.0, 3: 10.0}
    assert node.driver.successor() == 3
    node.stall_disk(11 * NEVER)
    node.tick()
    await turns(4)
    assert MessageType.TIMEOUT_NOW in types(node.transport)
    assert node.status().lead_transferee == 3


# -- the log's length


async def apply_lines(node: Node, first: int, last: int) -> None:
    await node.deliver(append(*[line(i, b"%d" % i) for i in range(first, last + 1)], commit=last))
    node.wal.write()
    assert node.machine.index == last


async def test_checkpoints_mark_and_truncate(start_node: StartNode) -> None:
    node = await start_node(snapshot_count=10, catch_up_entries=4)
    await apply_lines(node, 1, 25)
    node.checkpoint(9)
    assert node.wal.jobs[-1][0].snapshot is None
    node.checkpoint(12)
    job, sync = node.wal.jobs[-1]
    assert sync
    assert job == WalJob(HardState(1, 0, 25), [], Snapshot(12, 1, ConfState((1, 2, 3))))
    assert node.log_start == 9
    assert node.wal.released == []
    node.wal.write()
    assert node.wal.released == [13]
    jobs = len(node.wal.jobs)
    node.checkpoint(21)
    assert len(node.wal.jobs) == jobs
    node.checkpoint(22)
    assert node.wal.jobs[-1][0].snapshot.index == 22
    assert node.log_start == 19


async def test_a_long_pause_costs_one_extra_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A burst of ticks would start an election before the leader's messages are read."""
    loop, counts = asyncio.get_running_loop(), list[int]()
    now = loop.time()
    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: now)
        ticker = Ticker(NEVER, counts.append)
        ticker.start()
        now += 100 * NEVER
        await turns()
    ticker.stop()
    assert counts == [2]
