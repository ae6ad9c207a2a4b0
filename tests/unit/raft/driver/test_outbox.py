"""Notices of commits wait, unless clients of the follower wait for them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from esker.raft import codec
from esker.raft.core.message import Message, MessageType
from esker.raft.driver.outbox import WAIT_SECONDS, Outbox
from esker.raft.driver.runner import Runner
from tests.unit.raft.driver_fixture import StartNode, eventually


class Leader:
    """An outbox whose core is this object."""

    def __init__(self) -> None:
        self.announced = 0
        runner = Runner(lambda: None, lambda error: None)
        runner.start()
        self.outbox = Outbox(self, None, None, runner, lambda: False)

    def send_delayed(self, *, commit: bool = True) -> None:
        self.announced += commit


async def test_commits_are_announced_together_after_a_moment() -> None:
    leader = Leader()
    assert [leader.outbox.notify(member) for member in (2, 3, 2)] == [False] * 3
    assert leader.announced == 0
    await eventually(lambda: leader.announced)
    await asyncio.sleep(2 * WAIT_SECONDS)
    assert leader.announced == 1


async def test_the_last_of_many_commits_is_announced() -> None:
    leader = Leader()
    for _ in range(20):
        await asyncio.sleep(WAIT_SECONDS / 10)
        assert not leader.outbox.notify(2)
    before = leader.announced
    await eventually(lambda: leader.announced > before)


async def test_only_messages_that_closely_follow_another_are_delayed() -> None:
    leader = Leader()
    leader.outbox.response_from(2, eager=True)
    assert [leader.outbox.delay(member) for member in (3, 3, 2)] == [False, True, False]
    await eventually(lambda: leader.announced)
    assert not leader.outbox.delay(3)


async def test_members_with_watching_clients_learn_of_commits_immediately() -> None:
    leader = Leader()
    leader.outbox.response_from(2, eager=True)
    assert [leader.outbox.notify(member) for member in (2, 3)] == [True, False]
    leader.outbox.response_from(2, eager=False)
    assert not leader.outbox.notify(2)


async def test_a_member_that_forwards_a_request_learns_of_commits_immediately() -> None:
    leader = Leader()
    assert not leader.outbox.notify(2)
    leader.outbox.forwarded_by(2)
    assert leader.announced == 1, "also of the one that was to wait"
    assert leader.outbox.notify(2)
    leader.outbox.forwarded_by(2)
    assert leader.announced == 1


async def test_watching_follower_says_so_in_its_responses(
    start_node: StartNode, tmp_path: Path
) -> None:
    nodes = [await start_node(member, path=tmp_path / str(member)) for member in (1, 2, 3)]
    await eventually(lambda: any(node.leads for node in nodes))
    leader = next(node for node in nodes if node.leads)
    watching, other = (node for node in nodes if not node.leads)
    watching.machine.watched = True

    def eager_flags() -> list[bool]:
        return [message.eager for message in watching.transport.sent]

    await eventually(lambda: any(eager_flags()))
    await leader.propose(b"line")
    watching.machine.watched = False
    await eventually(lambda: not eager_flags()[-1])
    responses = (MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE)
    assert all(message.type in responses for message in watching.transport.sent if message.eager)
    assert not any(message.eager for message in other.transport.sent)


def test_responses_without_the_last_field_can_be_decoded() -> None:
    response = Message(type=MessageType.HEARTBEAT_RESPONSE, to=1, sender=2, term=1, eager=True)
    fields = msgspec.msgpack.decode(codec.encode_message(response))
    assert codec.decode_message(msgspec.msgpack.encode(fields)).eager
    shorter = codec.decode_message(msgspec.msgpack.encode(fields[:-1]))
    assert shorter == Message(type=MessageType.HEARTBEAT_RESPONSE, to=1, sender=2, term=1)
    assert codec.decode_message(msgspec.msgpack.encode([*fields, "later"])) == response
