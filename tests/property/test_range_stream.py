"""The joined messages of RangeStream equal the response of Range, whatever happens in between."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from esker.mvcc.errors import Compacted
from esker.mvcc.steps import PAIR_BYTES, finish
from esker.mvcc.store import Store
from esker.node.codec.protobuf_codec import ProtobufCodec
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.range_stream import RangeStreamService
from esker.protocol.messages import RangeRequest, RangeResponse, RangeStreamResponse
from tests.protobuf_messages import google
from tests.unit.node.lone_member import LoneMember

KEYS = st.sampled_from([bytes([letter]) for letter in b"abcdefghijkl"])
PUTS = st.tuples(st.just("put"), KEYS, st.sampled_from([b"", b"v", bytes(600)]))
WRITES = PUTS | st.tuples(st.just("delete"), KEYS)
CHANGES = WRITES | st.tuples(st.just("compact"), st.integers(0, 6))
REQUESTS = st.builds(
    RangeRequest,
    key=st.just(b"a") | KEYS,
    range_end=st.just(b"\0") | st.sampled_from([b"", b"\0", b"c", b"j"]),
    limit=st.just(0) | st.integers(-1, 8),
    revision=st.just(0) | st.integers(-1, 30),
    sort_order=st.integers(0, 1),
    serializable=st.booleans(),
    keys_only=st.booleans(),
    count_only=st.sampled_from([False] * 7 + [True]),
)
CODEC = ProtobufCodec(17, 5, lambda: 2)


def change(store: Store, kind: str, *arguments: Any) -> None:
    if kind == "compact":
        with suppress(Compacted):
            job = store.compact(max(1, store.current_rev - arguments[0]))
            while not job.step(100):
                pass
        return
    writing = store.write()
    if kind == "put":
        writing.put(*arguments)
    else:
        finish(writing.delete_steps(*arguments))
    writing.end()


def on_the_wire(response: Any) -> Any:
    return google(type(response)).FromString(CODEC.encoder(type(response))(response))


async def compare(history: list[Any], request: RangeRequest, meanwhile: list[list[Any]]) -> None:
    parts = LoneMember().parts
    store = parts.replica.store
    for each in history:
        change(store, *each)
    request.revision = min(request.revision, store.current_rev)
    revision = request.revision if request.revision > 0 else store.current_rev
    whole = await wait_for_result(lambda done: parts.reader.read(request, done))
    expected = on_the_wire(RangeResponse(whole.revision, list(whole.kvs), whole.more, whole.count))

    async def checkpoint(_size: int) -> None:
        for each in meanwhile.pop() if meanwhile else ():
            change(store, *each)

    tasks, messages = SimpleNamespace(checkpoint=checkpoint), []
    try:
        async for each in RangeStreamService(parts.reader, tasks).range_stream(request, None):
            assert type(each) is RangeStreamResponse
            messages.append(on_the_wire(each).range_response)
    except Compacted:
        assert store.compact_rev > revision
        earlier = messages
    else:
        *earlier, last = messages
        assert last.kvs or not earlier
        assert (last.header, last.more, last.count) == (expected.header, whole.more, whole.count)
        assert sum(len(each.kvs) for each in messages) == len(expected.kvs)
    kvs = [kv for each in messages for kv in each.kvs]
    assert kvs == expected.kvs[: len(kvs)]
    assert all([field.name for field, _ in each.ListFields()] == ["kvs"] for each in earlier)


@given(
    st.tuples(st.lists(PUTS, min_size=8, max_size=20), st.lists(WRITES, max_size=8)),
    REQUESTS,
    st.lists(st.lists(CHANGES, max_size=3), max_size=6),
    st.integers(1, 4),
)
def test_the_joined_messages_equal_range(
    history: Any, request: RangeRequest, meanwhile: list[list[Any]], slice_keys: int
) -> None:
    with patch("esker.mvcc.steps.SLICE_BYTES", slice_keys * PAIR_BYTES):
        asyncio.run(compare([*history[0], *history[1]], request, meanwhile))
