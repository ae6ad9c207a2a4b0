"""Large revisions: they are sent in fragments if the watcher allows it, and otherwise whole."""

from __future__ import annotations

from typing import Any

from esker.mvcc.watch.watcher import Limits
from tests.unit.node.raw_http import b64
from tests.unit.node.services.test_watch_session import create, request
from tests.unit.node.watch_fixture import FakeSink, WatchBench

KEYS = [b"a%d" % number for number in range(5)]
TINY = Limits(slice_rows=5, fragment_bytes=300)


class SlowSink(FakeSink):
    """A sink that is full after each write."""

    def send(self, messages: Any) -> None:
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
        txn = self.store.write()
        txn.delete_range(b"a", b"b")
        txn.end()
        self.run_loop()

    def read(self, times: int = 1) -> None:
        """The client reads a message, and the session sends the next one."""
        for _ in range(times):
            self.sink.full = False
            self.client.resume()
            self.run_loop()


def test_a_watcher_that_allows_no_fragments_gets_one_message() -> None:
    (result,) = Bench().sink.results()
    assert [event["prev_kv"]["value"] for event in result["events"]] == [b64(b"before")] * 5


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


def test_previous_values_that_are_compacted_between_fragments_still_arrive() -> None:
    bench = Bench(fragment=True)
    bench.store.compact(3)
    bench.read(3)
    events = [event for result in bench.sink.results() for event in result["events"]]
    assert ["prev_kv" in event for event in events] == [True] * 5


def test_a_client_that_loses_the_permission_gets_no_more_fragments() -> None:
    bench = Bench(fragment=True)
    bench.auth.enabled = True
    bench.auth.revision = 2
    bench.sweep()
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
