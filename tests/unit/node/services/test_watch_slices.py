"""Work for very many events or watchers, in slices."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from tests.unit.node.raw_http import b64
from tests.unit.node.services.test_watch_session import create
from tests.unit.node.watch_fixture import WatchBench


@pytest.mark.parametrize("streams", [1, 30])
def test_the_events_of_a_large_transaction_are_encoded_in_slices(streams: int) -> None:
    """All streams share the work, and each loop iteration does a small part of it."""
    bench = WatchBench()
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
    bench = WatchBench()
    bench.auth.enabled = True
    bench.auth.may["ann"] = {b"a", b"b"}
    session, sink = bench.session("ann")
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
    bench.sweep()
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
