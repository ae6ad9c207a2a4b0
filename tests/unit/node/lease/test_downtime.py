from __future__ import annotations

from types import SimpleNamespace

import pytest

from esker.node.lease import downtime


@pytest.mark.parametrize(
    ("wall", "uptime", "term", "expected"),
    [
        (5004, 104, 8, {1: 6000}),
        (9999, 104, 8, {1: 6000}),  # The wall clock has stepped forward.
        (1000, 104, 8, {1: 10000}),
        (9999, 3, 8, {1: 7000}),  # The machine has restarted.
        (5004, 104, 9, {}),  # Another run may have renewed the lease since.
    ],
)
@pytest.mark.parametrize("how", ["stop", "crash"])
def test_only_time_that_has_certainly_passed_counts(
    tmp_path, monkeypatch, *, how, wall, uptime, term, expected
) -> None:
    def set_clocks(wall, uptime):
        clocks = SimpleNamespace(time=lambda: wall, monotonic=lambda: uptime)
        monkeypatch.setattr(downtime, "time", clocks)

    set_clocks(5000, 100)
    file, leases = downtime.Downtime(tmp_path / "leases"), [SimpleNamespace(ID=1, TTL=9)]
    if how == "stop":
        file.save(42, 7, {1: 10000})
    else:
        set_clocks(4999, 99)
        file.note_renewal(42, 7)
        leases[0].TTL = 10
    set_clocks(wall, uptime)
    assert file.load(42, term, leases) == expected
    assert file.load(43, term, leases) == {}
