"""Encoded watch messages that streams share."""

from __future__ import annotations

from itertools import permutations

from esker.mvcc.kv import Event, EventType, KeyValue, Notice, WatchMessage
from esker.node.codec.json_codec import JsonCodec
from esker.node.codec.protobuf_codec import ProtobufCodec

FRAMERS = [codec(1, 2, lambda: 3).framer(WatchMessage) for codec in (JsonCodec, ProtobufCodec)]


def notice() -> Notice:
    return Notice(9, (Event(EventType.PUT, KeyValue(b"a", b"1", 9, 9, 1), None),), 1)


def test_no_stream_gets_the_message_of_another_format_or_watcher() -> None:
    """The first stream caches its message in the notice, so try every order."""
    kinds = [(frame, watch_id) for frame in FRAMERS for watch_id in (0, 5)]
    expected = {kind: kind[0](WatchMessage(kind[1], 9, notice())) for kind in kinds}
    assert len(set(expected.values())) == 4
    for order in permutations(kinds):
        shared = notice()
        for frame, watch_id in order:
            assert frame(WatchMessage(watch_id, 9, shared)) == expected[frame, watch_id]
