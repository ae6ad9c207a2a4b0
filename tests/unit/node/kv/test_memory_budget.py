"""LargeAnswers: which reads wait for memory, and that no answer stays counted."""

from __future__ import annotations

import asyncio
import json
import random
import socket
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any

import pytest

from esker.mvcc.kv import KeyValue
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES
from esker.node.api.errors import Stopped, TooManyRequests
from esker.node.api.messages import (
    CompactionRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeResponse,
    TxnResponse,
)
from esker.node.kv import memory_budget as large_answers
from esker.node.kv.memory_budget import (
    BUDGET_BYTES,
    WAITING_MAX,
    CancelToken,
    LargeAnswers,
    Reading,
)
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.raw_http import b64, post

MIB = 1 << 20
PAIRS = 8
CLIENTS, PART_BYTES = 20, 6 << 20


class Memory:
    """LargeAnswers with a loop of its own."""

    def __init__(self) -> None:
        self.soon: deque[tuple[Callable[[object], None], object]] = deque()
        self.answers = LargeAnswers(lambda *call: self.soon.append(call))

    def run(self) -> None:
        while self.soon:
            go_on, result = self.soon.popleft()
            go_on(result)

    def sweep(self) -> None:
        self.answers.sweep()
        self.run()

    def grow(self, reading: Reading, size: int) -> list[object]:
        """Read `size` bytes. The list gets None when the read may go on, or an error."""
        told: list[object] = []
        self.answers.grown(reading, size, told.append)
        self.run()
        return told


def new_reading() -> Reading:
    return Reading(CancelToken())


class Unsent:
    """A response of `size` bytes whose client has read only the first slice."""

    def __init__(self, memory: Memory, size: int) -> None:
        self.pairs = [KeyValue(b"k", bytes(size // PAIRS - PAIR_BYTES))] * PAIRS
        slices = iter([b"first", b"second"])
        self._slices = memory.answers.encoded(RangeResponse(1, self.pairs), slices)
        next(self._slices)


def test_a_small_answer_is_not_counted_and_never_waits() -> None:
    memory = Memory()
    large = Unsent(memory, BUDGET_BYTES)
    reading = new_reading()
    assert memory.grow(reading, SLICE_BYTES - 1) == [None]
    assert memory.answers.size == BUDGET_BYTES
    assert large.pairs


def test_the_oldest_read_goes_on_and_the_others_follow() -> None:
    memory = Memory()
    first, second, third = new_reading(), new_reading(), new_reading()
    assert memory.grow(first, BUDGET_BYTES) == [None]
    waiting = [memory.grow(reading, MIB) for reading in (second, third)]
    assert memory.grow(first, BUDGET_BYTES) == [None]
    unsent = Unsent(memory, 2 * BUDGET_BYTES)
    del first
    memory.sweep()
    assert waiting == [[], []]  # The answer is not sent yet.
    del unsent.pairs[PAIRS // 2 :]
    memory.sweep()
    assert waiting == [[], []] and memory.answers.size == BUDGET_BYTES + 2 * MIB
    unsent.pairs.pop()
    memory.sweep()
    assert waiting == [[None], [None]]


def test_a_read_waits_until_the_member_stops() -> None:
    memory = Memory()
    unsent = Unsent(memory, BUDGET_BYTES)
    told = memory.grow(new_reading(), MIB)
    memory.sweep()
    assert told == []
    memory.answers.refuse_all(Stopped())
    assert [type(error) for error in told] == [Stopped]
    assert unsent.pairs


def test_a_limited_number_of_reads_wait() -> None:
    memory = Memory()
    unsent = Unsent(memory, BUDGET_BYTES)
    readings = [new_reading() for _ in range(WAITING_MAX + 1)]
    *waiting, last = [memory.grow(reading, MIB) for reading in readings]
    assert waiting == [[]] * WAITING_MAX and isinstance(last[0], TooManyRequests)
    assert unsent.pairs


def test_a_client_that_leaves_frees_its_memory() -> None:
    memory = Memory()
    unsent = Unsent(memory, BUDGET_BYTES)
    cancel_token = CancelToken()
    told = memory.grow(Reading(cancel_token), MIB)
    assert memory.answers.size == BUDGET_BYTES + MIB
    cancel_token.end()
    memory.sweep()
    assert told == [None] and memory.answers.size == BUDGET_BYTES
    del unsent
    assert memory.answers.size == 0


def test_unread_answers_are_in_the_way_only_while_reads_wait() -> None:
    memory = Memory()
    unsent = Unsent(memory, BUDGET_BYTES)
    assert not memory.answers.memory_pressure
    reading = new_reading()
    memory.grow(reading, MIB)
    assert memory.answers.memory_pressure
    unsent.pairs.clear()
    assert not memory.answers.memory_pressure


def test_all_kinds_of_responses_are_counted() -> None:
    memory = Memory()
    kvs = [KeyValue(b"k", bytes(1000 - PAIR_BYTES))] * 1000
    ranges = [RangeResponse(1, kvs), PutResponse(1), TxnResponse(1, True, [RangeResponse(1, kvs)])]
    counted = []
    for response in (DeleteRangeResponse(1, 1000, kvs), TxnResponse(1, True, ranges)):
        slices = memory.answers.encoded(response, iter([b"first", b"second"]))
        assert next(slices) == b"first"
        counted.append(memory.answers.size)
        assert list(slices) == [b"second"]
        assert memory.answers.size == 0
    assert counted == [1_000_000, 2_000_000]


@pytest.mark.parametrize("seed", range(6))
def test_all_reads_are_answered_within_the_budget(seed: int) -> None:
    """No read waits for ever, whatever the sizes, and however slowly clients read or leave."""
    chance, memory = random.Random(seed), Memory()
    largest = 3 * BUDGET_BYTES
    unsent: list[Unsent] = []
    ended: list[object] = []

    def ask() -> None:
        reading, size = new_reading(), chance.choice([MIB, BUDGET_BYTES // 4, largest])

        def go_on(refusal: object) -> None:
            nonlocal reading
            if refusal is None and reading.size < size:
                memory.answers.grown(reading, min(size - reading.size, PART_BYTES), go_on)
            else:
                ended.append(refusal)
                del reading
                unsent.append(Unsent(memory, size))

        go_on(None)

    for _ in range(CLIENTS):
        ask()
    for _ in range(100_000):
        if len(ended) == CLIENTS and not unsent:
            break
        for _ in range(len(memory.soon)):
            go_on, result = memory.soon.popleft()
            go_on(result)
        if unsent and chance.random() < 0.5:
            client = chance.choice(unsent)
            if client.pairs and chance.random() < 0.95:
                client.pairs.pop()
            else:
                unsent.remove(client)
            del client
        memory.answers.sweep()
        assert memory.answers.size < BUDGET_BYTES + largest + CLIENTS * PART_BYTES
    assert ended == [None] * CLIENTS and not unsent
    assert memory.answers.size == 0


# In a member


@pytest.fixture
async def member(no_collector: None) -> AsyncIterator[LoneMember]:
    member = LoneMember()
    await member.start()
    await member.change(*(PutRequest(b"k%02d" % n, bytes(500_000)) for n in range(40)))
    yield member
    await member.stop()


EVERYTHING = {"key": b64(b"k"), "range_end": b64(b"l")}


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 (there is nothing to wait for but turns)
            await asyncio.sleep(0)


def ask_and_read_nothing(member: LoneMember) -> socket.socket:
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(member.address)
    connection.sendall(post("/v3/kv/range", EVERYTHING))
    return connection


@pytest.mark.parametrize("when", ["reading", "sending"])
async def test_a_client_that_leaves_takes_no_memory(member: LoneMember, when: str) -> None:
    answers = member.parts.reader.answers
    connection = ask_and_read_nothing(member)
    await until(lambda: answers.size > (0 if when == "reading" else 19_000_000))
    connection.close()
    await until(lambda: answers.size == 0)


async def test_a_refused_range_takes_no_memory(member: LoneMember) -> None:
    """Its history ends, or the state is replaced, while it is read."""
    parts = member.parts
    answers = parts.reader.answers

    async def asked(meanwhile: Callable[[], Any]) -> tuple[int, Any]:
        request = {**EVERYTHING, "revision": parts.replica.store.current_rev}
        asking = asyncio.create_task(member.ask("/kv/range", request))
        await until(lambda: answers.size > 0)
        meanwhile()
        answer: tuple[int, Any] = await asking
        await until(lambda: answers.size == 0)
        return answer

    def compact() -> None:
        parts.consensus.propose(PutRequest(b"x", b""), lambda _: None)
        parts.consensus.propose(
            CompactionRequest(parts.replica.store.current_rev + 1), lambda _: None
        )

    status, answer = await asked(compact)
    assert (status, answer["code"]) == (400, 11)
    status, answer = await asked(lambda: setattr(parts.replica, "installing", True))
    assert answer["message"] == "etcdserver: leader changed"


@pytest.mark.parametrize("revision", [1, 9999])
async def test_a_txn_that_names_a_missing_revision_is_refused_after_a_long_compare(
    member: LoneMember, revision: int
) -> None:
    """It must not begin again for ever, as a read does whose own revision was compacted."""
    await member.change(CompactionRequest(5))
    compare = {"key": b64(b"k00"), "target": "VALUE", "result": "NOT_EQUAL", "value": ""}
    read = {"request_range": {"key": b64(b"k00"), "revision": revision}}
    async with asyncio.timeout(10):
        status, answer = await member.ask("/kv/txn", {"compare": [compare], "success": [read]})
    assert (status, answer["code"]) == (400, 11)


async def test_long_ranges_wait_for_memory_and_small_ones_do_not(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_answers, "BUDGET_BYTES", 10_000_000)
    parts = member.parts
    hog = ask_and_read_nothing(member)
    await until(lambda: parts.reader.answers._unsent_bytes() > 10_000_000)
    waiting = asyncio.create_task(member.ask("/kv/range", EVERYTHING))
    await until(lambda: parts.reader.answers._waiting)
    status, answer = await member.ask("/kv/range", EVERYTHING | {"keys_only": True})
    assert (status, len(answer["kvs"])) == (200, 40)
    assert parts.reader.answers.memory_pressure
    hog.close()
    await until(lambda: parts.reader.answers._unsent_bytes() == 0)
    parts.reader.answers.sweep()
    with suppress(json.JSONDecodeError):  # Of an answer in chunks `ask` reads the first.
        await waiting
    await until(lambda: parts.reader.answers.size == 0)
