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
        (5004, 104, 9, {}),  # A run has crashed since, and may have renewed the lease.
    ],
)
def test_only_time_that_has_certainly_passed_counts(
    tmp_path, monkeypatch, *, wall, uptime, term, expected
) -> None:
    def set_clocks(wall, uptime):
        clocks = SimpleNamespace(time=lambda: wall, monotonic=lambda: uptime)
        monkeypatch.setattr(downtime, "time", clocks)

    set_clocks(5000, 100)
    downtime.save_leases(tmp_path / "leases", 42, 7, {1: 10000})
    set_clocks(wall, uptime)
    assert downtime.load_leases(tmp_path / "leases", 42, term) == expected
    assert downtime.load_leases(tmp_path / "leases", 43, term) == {}
