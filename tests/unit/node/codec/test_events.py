"""Encoded watch messages that streams share."""

from __future__ import annotations

from itertools import permutations

from esker.mvcc.kv import Event, EventType, KeyValue, Notice, WatchMessage
from esker.node.api.messages import WatchResponse
from esker.node.codec.json_codec import JsonCodec
from esker.node.codec.protobuf_codec import ProtobufCodec
from tests.protobuf_messages import google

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


def test_watchers_with_other_ids_share_the_encoded_events() -> None:
    encode, shared = ProtobufCodec(1, 2, lambda: 3).encoder(WatchMessage), notice()
    for watch_id, fragment in ((5, False), (0, True), (1 << 40, True), (5, False)):
        data = encode(WatchMessage(watch_id, 9, shared, fragment=fragment))
        read = google(WatchResponse).FromString(data)
        assert (read.watch_id, read.fragment, read.header.revision) == (watch_id, fragment, 9)
        assert [(event.kv.key, event.HasField("prev_kv")) for event in read.events] == [
            (b"a", False)
        ]
