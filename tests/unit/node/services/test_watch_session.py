"""One watch stream: the requests of its client, and the responses as JSON."""

from __future__ import annotations

import json
from typing import Any

import pytest

from esker.mvcc.watch.watcher import Limits
from esker.node.api.messages import WatchRequest
from esker.node.api.status import MalformedMessage
from esker.node.codec.json_codec import decoder
from tests.unit.node.raw_http import b64
from tests.unit.node.watch_fixture import FakeSink, WatchBench


def request(**members: Any) -> WatchRequest:
    return decoder(WatchRequest)(json.dumps(members).encode())  # type: ignore[no-any-return]


def create(key: bytes = b"a", **fields: Any) -> WatchRequest:
    return request(create_request={"key": b64(key), **fields})


def test_created_then_events() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    session.receive(create(b"a"))
    bench.put(b"a")
    assert sink.messages == []
    bench.run_loop()
    assert sink.sends == 1
    (encoded, *_) = sink.encoded()
    header = {"cluster_id": "17", "member_id": str(2**63 + 5), "raft_term": "3"}
    assert json.loads(encoded)["header"] == header | {"revision": "1"}
    kv = {"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1"}
    assert sink.results() == [
        {"at": 1, "created": True},
        {"at": 2, "events": [{"kv": {**kv, "value": "dg=="}}]},
    ]
    bench.delete(b"a")
    bench.run_loop()
    gone = {"kv": {"key": "YQ==", "mod_revision": "3"}, "type": "DELETE"}
    assert sink.results() == [{"at": 3, "events": [gone]}]


def test_ids_are_left_out_when_zero_and_kept_when_negative() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    for watch_id in (0, 5, 5):
        session.receive(create(watch_id=watch_id))
    session.receive(request(cancel_request={"watch_id": "5"}))
    session.receive(request(cancel_request={"watch_id": 99}))
    session.receive(request(progress_request={}))
    session.receive(request(unknown_request={}))
    bench.run_loop()
    duplicate = "mvcc: duplicate watch ID provided on the WatchStream"
    assert sink.results() == [
        {"at": 1, "created": True},
        {"at": 1, "watch_id": "5", "created": True},
        {
            "at": 1,
            "watch_id": "-1",
            "created": True,
            "canceled": True,
            "cancel_reason": duplicate,
        },
        {"at": 1, "watch_id": "5", "canceled": True},
        {"at": 1, "watch_id": "-1"},
    ]


def test_a_compacted_start() -> None:
    bench = WatchBench()
    for _ in range(4):
        bench.put(b"a")
    bench.store.compact(4)
    session, sink = bench.session()
    session.receive(create(start_revision=3))
    bench.run_loop()
    assert sink.results() == [
        {"at": 5, "created": True},
        {"at": 0, "canceled": True, "compact_revision": "4"},
    ]


def test_filters_and_previous_values() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    session.receive(create(filters=["NOPUT"], prev_kv=True))
    session.receive(create(filters=[1, 77], watch_id=9))
    bench.put(b"a")
    bench.delete(b"a")
    bench.run_loop()
    received = [
        (item.get("watch_id"), [event.get("type", "PUT") for event in item["events"]])
        for item in sink.results()
        if "events" in item
    ]
    assert received == [("9", ["PUT"]), (None, ["DELETE"])]


@pytest.mark.parametrize(
    "body",
    [
        {"create_request": {}, "cancel_request": {}},
        {"create_request": {"filters": ["NOTHING"]}},
        {"create_request": {"filters": [None]}},
        {"create_request": []},
    ],
)
def test_requests_that_cannot_be_read(body: Any) -> None:
    with pytest.raises(MalformedMessage):
        request(**body)


def test_streams_with_the_same_watchers_get_the_same_events() -> None:
    bench = WatchBench()
    sessions = [bench.session() for _ in range(5)]
    for session, _ in sessions:
        session.receive(create())
        session.receive(create())
    bench.put(b"a")
    bench.run_loop()
    received = [sink.results()[2:] for _, sink in sessions]
    assert received == [received[0]] * 5
    assert [item.get("watch_id") for item in received[0]] == [None, "1"]


def test_the_id_of_no_watcher_is_an_id_like_others() -> None:
    """Other watchers of the same events must not get the message that was encoded for this id."""
    bench = WatchBench()
    sessions = [bench.session() for _ in range(3)]
    for (session, _), watch_id in zip(sessions, (-1, 0, -1), strict=True):
        session.receive(create(watch_id=watch_id))
    bench.put(b"a")
    bench.run_loop()
    received = [sink.results()[1] for _, sink in sessions]
    assert [item.pop("watch_id", None) for item in received] == ["-1", None, "-1"]
    assert received == [received[0]] * 3
    assert received[0]["events"][0]["kv"]["key"] == "YQ=="


def test_large_responses_are_fragmented_on_request() -> None:
    bench = WatchBench(Limits(fragment_bytes=500_000))
    bench.put(b"a1", b"a2", b"a3", value=b"v" * 200_000)
    for fragment, sizes in ((True, [2, 1]), (False, [3])):
        session, sink = bench.session()
        session.receive(
            create(range_end=b64(b"b"), start_revision=1, fragment=fragment, watch_id=3)
        )
        bench.run_loop()
        _, *parts = sink.results()
        assert [len(part["events"]) for part in parts] == sizes
        assert [part.get("fragment") for part in parts] == [True, None][-len(sizes) :]
        assert {(part["at"], part["watch_id"]) for part in parts} == {(2, "3")}


def test_a_slow_client_gets_no_responses_until_it_has_room() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    session.receive(create())
    bench.run_loop()
    sink.full = True
    bench.put(b"a")
    bench.put(b"a")
    bench.run_loop()
    assert len(sink.results()) == 1
    sink.full = False
    session.resume()
    session.resume()
    bench.run_loop()
    assert [item["at"] for item in sink.results()] == [2, 3]


def test_a_closed_session_has_no_watchers() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    session.receive(create())
    bench.put(b"a")
    session.close()
    session.close()
    bench.run_loop()
    assert sink.messages == []
    assert bench.watches.store.status()[:3] == (0, 0, 0)


def denied(reason: str) -> dict[str, Any]:
    return {
        "at": 1,
        "watch_id": "-1",
        "created": True,
        "canceled": True,
        "cancel_reason": f"rpc error: code = {reason}",
    }


NO_PERMISSION = "PermissionDenied desc = etcdserver: permission denied"
NO_TOKEN = "InvalidArgument desc = etcdserver: user name is empty"


def test_creating_a_watcher_requires_permission() -> None:
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a"}
    session, sink = bench.session("ann")
    session.receive(create(b"a"))
    session.receive(create(b"z"))
    bench.run_loop()
    # In request order.
    assert sink.results() == [{"at": 1, "created": True}, denied(NO_PERMISSION)]
    session, sink = bench.session()
    session.receive(create(b"a"))
    bench.run_loop()
    assert sink.results() == [denied(NO_TOKEN)]


def test_a_watcher_ends_when_its_user_loses_the_permission() -> None:
    """Events that were in the queue at that moment are not sent."""
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a", b"b"}
    session, sink = bench.session("ann")
    session.receive(create(b"a"))
    session.receive(create(b"b"))
    bench.run_loop()
    sink.results()
    bench.put(b"a", b"b")
    bench.auth.may["ann"] = {b"b"}
    bench.auth.revision = 2
    bench.sweep()
    bench.run_loop()
    reason = f"rpc error: code = {NO_PERMISSION}"
    received = sink.results()
    assert [(item.get("watch_id"), len(item.get("events", []))) for item in received] == [
        ("1", 1),
        (None, 0),
    ]
    assert received[1] == {"at": 2, "canceled": True, "cancel_reason": reason}
    bench.put(b"a", b"b")
    bench.run_loop()
    assert [item.get("watch_id") for item in sink.results()] == ["1"]


def test_turning_authentication_on_ends_watches_without_a_user() -> None:
    bench = WatchBench()
    session, sink = bench.session()
    session.receive(create())
    bench.run_loop()
    sink.results()
    bench.auth.enabled = True
    bench.sweep()
    bench.run_loop()
    reason = f"rpc error: code = {NO_TOKEN}"
    assert sink.results() == [{"at": 1, "canceled": True, "cancel_reason": reason}]
    assert bench.watches.store.status().watchers == 0


def test_a_watch_ends_when_the_password_of_its_user_changes() -> None:
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a"}
    session, sink = bench.session("ann")
    session.receive(create(b"a"))
    bench.auth.revision = 2
    bench.put(b"a")
    bench.run_loop()
    assert "events" in sink.results()[-1]
    bench.auth.revision = bench.auth.logins_from = 3
    bench.put(b"a")
    bench.run_loop()
    (ended,) = sink.results()
    assert ended["canceled"]
    assert "Unauthenticated" in ended["cancel_reason"]
    session.receive(create(b"a"))
    bench.put(b"a")
    bench.run_loop()
    assert "events" in sink.results()[-1]


def test_a_new_watcher_with_the_id_of_a_revoked_one_gets_events() -> None:
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a"}
    session, sink = bench.session("ann", FakeSink())
    session.receive(create(b"a", watch_id=4))
    bench.auth.may.clear()
    bench.auth.revision = 2
    bench.run_loop()
    bench.auth.may["ann"] = {b"a"}
    session.receive(create(b"a", watch_id=4))
    bench.put(b"a")
    bench.run_loop()
    assert [sorted(item) for item in sink.results()] == [
        ["at", "created", "watch_id"],
        ["at", "cancel_reason", "canceled", "watch_id"],
        ["at", "created", "watch_id"],
        ["at", "events", "watch_id"],
    ]


@pytest.mark.parametrize("watch_id", [4, -1])
def test_a_watcher_with_the_id_of_an_ended_one_needs_permission_too(watch_id: int) -> None:
    """The session gets all three requests before it sends the first response."""
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a", b"b"}
    session, sink = bench.session("ann")
    session.receive(create(b"b", watch_id=watch_id))
    session.receive(request(cancel_request={"watch_id": watch_id}))
    session.receive(create(b"a", watch_id=watch_id))
    bench.run_loop()
    sink.results()
    bench.auth.may["ann"] = {b"b"}
    bench.auth.revision = 2
    bench.put(b"a")
    bench.run_loop()
    (ended,) = sink.results()
    assert ended["canceled"]
    assert NO_PERMISSION in ended["cancel_reason"]
