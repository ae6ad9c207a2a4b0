"""The write window, with writes that take their size of it until `applied` is called."""

from __future__ import annotations

from esker.node.api.errors import TooManyRequests
from esker.node.replication.window import WriteWindow
from esker.node.runtime.callbacks import Cancel


class Writes:
    def __init__(self) -> None:
        self.in_flight = 100
        self.window = WriteWindow(lambda: self.in_flight >= 100)
        self.started: list[str] = []
        self.failed: list[str] = []

    def add(self, name: str, size: int, deadline: float = 10) -> Cancel:
        def resume(error: object) -> None:
            assert error is None or isinstance(error, TooManyRequests)
            (self.failed if error else self.started).append(name)
            self.in_flight += 0 if error else size

        assert self.window.must_wait()
        return self.window.wait(size, deadline, resume)

    def applied(self) -> None:
        self.in_flight = 0
        self.window.advance()


def test_small_writes_go_first_and_one_larger_than_the_window_gets_its_turn() -> None:
    writes = Writes()
    for name, size in (("huge", 1000), ("a", 60), ("b", 60), ("c", 60), ("small", 1)):
        writes.add(name, size)
    writes.applied()
    assert writes.started == ["small", "a", "b"]
    writes.applied()
    assert writes.started[3:] == ["c", "huge"]


def test_a_canceled_or_expired_write_never_starts() -> None:
    writes = Writes()
    writes.add("expired", 1, deadline=1)
    cancel = writes.add("canceled", 1)
    cancel_late = writes.add("kept", 1)
    cancel()
    writes.window.expire(1)
    writes.applied()
    cancel_late()
    assert (writes.started, writes.failed) == (["kept"], ["canceled", "expired"])
    assert not writes.window.must_wait()
