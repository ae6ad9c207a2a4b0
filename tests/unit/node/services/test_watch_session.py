"""One watch stream: its requests, permissions, and large amounts of work."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Any

import pytest

from esker.mvcc.watch.watcher import Limits
from esker.node.codec.json_codec import decoder
from esker.protocol.messages import WatchRequest
from tests.unit.node.raw_http import b64
from tests.unit.node.watch_fixture import FakeSink, WatchBench


def request(**members: Any) -> WatchRequest:
    return decoder(WatchRequest)(json.dumps(members).encode())  # type: ignore[no-any-return]


def create(key: bytes = b"a", **fields: Any) -> WatchRequest:
    return request(create_request={"key": b64(key), **fields})


def guarded() -> tuple[WatchBench, Any, FakeSink]:
    """Authentication is on, and the session is that of ann, who may read a and b."""
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a", b"b"}
    return bench, *bench.session("ann")


NO_PERMISSION = "PermissionDenied desc = etcdserver: permission denied"
NO_TOKEN = "InvalidArgument desc = etcdserver: user name is empty"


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


def test_a_watcher_ends_when_its_user_loses_the_permission() -> None:
    """Events that were in the queue at that moment are not sent."""
    bench, session, sink = guarded()
    session.receive(create(b"a"))
    session.receive(create(b"b"))
    bench.run_loop()
    sink.results()
    bench.put(b"a", b"b")
    bench.auth.may["ann"] = {b"b"}
    bench.auth.revision = 2
    bench.watches.sweep()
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
    bench.watches.sweep()
    bench.run_loop()
    reason = f"rpc error: code = {NO_TOKEN}"
    assert sink.results() == [{"at": 1, "canceled": True, "cancel_reason": reason}]
    assert bench.watches.store.status().watchers == 0


def test_a_watch_ends_when_the_password_of_its_user_changes() -> None:
    bench, session, sink = guarded()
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


@pytest.mark.parametrize("watch_id", [4, -1])
def test_a_watcher_with_the_id_of_an_ended_one_needs_permission_too(watch_id: int) -> None:
    """The session gets all three requests before it sends the first response."""
    bench, session, sink = guarded()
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


# -- work for very many events or watchers, in slices


def test_the_events_of_a_large_transaction_are_encoded_in_slices() -> None:
    """All streams share the work, and each loop iteration does a small part of it."""
    bench, streams = WatchBench(), 30
    sessions = [bench.session() for _ in range(streams)]
    for session, _ in sessions:
        session.receive(create(b"k", range_end=b64(b"l")))
    bench.run_loop()
    keys = [b"k%05d" % number for number in range(20_000)]
    bench.put(*keys)
    bench.step_seconds = 0.002
    while bench.watches.store.behind:
        bench.watches.store.catch_up()
    slices = [0]
    while bench.loop.soon:
        work, arguments = bench.loop.soon.pop(0)
        work(*arguments)
        slices.append(sum(sink.slices for _, sink in sessions))
    assert max(after - before for before, after in pairwise(slices)) <= 5
    assert slices[-1] < 25 + 2 * streams
    first, *others = [sink for _, sink in sessions]
    responses = first.encoded()
    assert all(sink.encoded() == responses for sink in others)
    assert [len(each["events"]) for each in first.results() if "events" in each] == [20_000]


def test_the_permissions_of_very_many_watchers_are_checked_again_in_slices() -> None:
    """No event is sent before all watchers are checked. Denied watchers end in slices, too."""
    bench, session, sink = guarded()
    for number in range(10_000):
        session.receive(create(b"a" if number % 2 else b"b"))
    bench.run_loop()
    sink.results()
    checks = 0
    check_range = bench.auth.check_range

    def counting(*arguments: Any) -> None:
        nonlocal checks
        checks += 1
        check_range(*arguments)

    bench.auth.check_range = counting  # type: ignore[method-assign]
    bench.auth.may["ann"] = {b"b"}
    bench.auth.revision = 2
    bench.step_seconds = 0.00002
    bench.watches.sweep()
    bench.put(b"a")
    iterations = [(0, 0)]
    while bench.loop.soon:
        work, arguments = bench.loop.soon.pop(0)
        work(*arguments)
        iterations.append((checks, len(sink.messages)))
    assert checks == 10_000
    for (before, sent_before), (after, sent) in pairwise(iterations):
        assert after - before <= 1000
        assert sent - sent_before <= 2000
        assert not sent or after == 10_000
    assert [message.canceled for message in sink.messages] == [True] * 5000


# -- large revisions are sent in fragments if the watcher allows it

KEYS = [b"a%d" % number for number in range(5)]
TINY = Limits(slice_rows=5, fragment_bytes=300)


class SlowSink(FakeSink):
    """A sink that is full after each write."""

    def send(self, messages: Any, now: bool = False) -> None:
        super().send(messages)
        self.full = True


class Bench(WatchBench):
    """One client watches all keys, with previous values. Then five keys are deleted at once."""

    def __init__(self, **fields: Any) -> None:
        super().__init__(TINY)
        self.put(*KEYS, value=b"before")
        self.client, self.sink = self.session("ann", SlowSink())
        self.client.receive(create(b"\0", range_end=b64(b"\0"), prev_kv=True, **fields))
        self.read()
        assert "created" in self.sink.results()[0]
        self.sink.full = False
        self.delete(b"a", b"b")
        self.run_loop()

    def read(self, times: int = 1) -> None:
        """The client reads a message, and the session sends the next one."""
        for _ in range(times):
            self.sink.full = False
            self.client.resume()
            self.run_loop()


def test_fragments_come_as_the_client_reads() -> None:
    bench = Bench(fragment=True)
    assert len(bench.sink.messages) == 1
    bench.read(5)
    results = bench.sink.results()
    assert [len(result["events"]) for result in results] == [2, 2, 1]
    assert [result.get("fragment") for result in results] == [True, True, None]
    values = [event["prev_kv"]["value"] for result in results for event in result["events"]]
    assert values == [b64(b"before")] * 5


def test_other_responses_wait_for_the_last_fragment() -> None:
    bench = Bench(fragment=True)
    bench.client.receive(create(b"a", watch_id=3))
    bench.client.receive(request(progress_request={}))
    bench.client.receive(request(cancel_request={"watch_id": 0}))
    bench.auth.enabled = True
    bench.client.receive(create(b"forbidden"))
    bench.auth.enabled = False
    bench.put(b"a")
    bench.read(6)
    kinds = [
        min(result.keys() - {"at", "watch_id"}, default="progress")
        for result in bench.sink.results()
    ]
    assert kinds == [
        *("events", "events", "events"),
        *("created", "progress", "canceled", "cancel_reason", "events"),
    ]


def test_a_client_that_loses_the_permission_gets_no_more_fragments() -> None:
    bench = Bench(fragment=True)
    bench.auth.enabled = True
    bench.auth.revision = 2
    bench.watches.sweep()
    bench.read(5)
    events, ended = bench.sink.results()
    assert len(events["events"]) == 2
    assert ended["canceled"] and "permission denied" in ended["cancel_reason"]


def test_a_stream_that_is_closed_between_two_fragments() -> None:
    bench = Bench(fragment=True)
    bench.client.close()
    bench.read(5)
    assert len(bench.sink.messages) == 1
    assert bench.watches.store.status()[:3] == (0, 0, 0)


def test_a_watcher_that_allows_no_fragments_gets_one_message() -> None:
    (result,) = Bench().sink.results()
    assert len(result["events"]) == 5
