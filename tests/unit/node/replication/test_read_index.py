"""LinearizableReads: which reads share which confirmation."""

from __future__ import annotations

from esker.node.replication.read_index import LinearizableReads
from tests.unit.node.server.connection_fixture import FakeLoop


class Bench:
    """Reads over a scripted leader and a virtual clock."""

    def __init__(self) -> None:
        self.requests: list[int] = []
        self.loop = FakeLoop()
        self.index = 0
        self.time = 0.0
        self.reads = LinearizableReads(
            request_index=self.requests.append,
            applied=lambda: self.index,
            call_soon=self.loop.call_soon,
            now=lambda: self.time,
            timeout_seconds=7.0,
            first_token=100,
        )

    def read(self) -> list:
        responses: list = []
        self.reads.wait(responses.append)
        self.loop.run()
        return responses

    def sweep(self, seconds: float) -> None:
        self.time += seconds
        self.reads.sweep(self.time, lambda: TimeoutError("late"))


def test_a_reader_that_comes_during_a_round_waits_for_the_next_one() -> None:
    bench = Bench()
    first = bench.read()
    second = bench.read()
    bench.reads.ready(101, 0)
    assert (first, second) == ([None], [])
    assert bench.requests == [101, 102]
    bench.reads.ready(102, 0)
    assert second == [None]


def test_a_response_waits_until_its_index_is_applied() -> None:
    bench = Bench()
    responses = bench.read()
    bench.reads.ready(101, 5)
    assert responses == []
    bench.index = 4
    bench.reads.applied(4)
    assert responses == []
    bench.index = 5
    bench.reads.applied(5)
    assert responses == [None]


def test_a_response_from_before_a_leader_change_is_dropped() -> None:
    bench = Bench()
    responses = bench.read()
    bench.reads.leader_changed()
    bench.reads.ready(101, 0)
    assert responses == []
    bench.reads.ready(102, 0)
    assert responses == [None]


def test_a_silent_round_is_retried_under_a_new_token_and_either_may_complete_it() -> None:
    bench = Bench()
    responses = bench.read()
    bench.sweep(0.6)
    assert bench.requests == [101, 102]
    bench.reads.ready(101, 0)
    assert responses == [None]


def test_a_late_duplicate_response_confirms_nobody_else() -> None:
    bench = Bench()
    bench.read()
    bench.reads.ready(101, 0)
    second = bench.read()
    bench.reads.ready(101, 0)
    assert second == []


def test_readers_waiting_for_apply_time_out_too() -> None:
    bench = Bench()
    responses = bench.read()
    bench.reads.ready(101, 9)
    bench.sweep(8.0)
    assert isinstance(responses[0], TimeoutError)


def test_stopping_fails_all_reads() -> None:
    bench = Bench()
    applying = bench.read()
    bench.reads.ready(101, 9)
    pending = bench.read()
    gathering: list = []
    bench.reads.wait(gathering.append)
    bench.reads.fail_all(RuntimeError("stopped"))
    assert [len(a) for a in (applying, pending, gathering)] == [1, 1, 1]
