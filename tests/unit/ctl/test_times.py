"""Resolving a time into a revision, and the times in a space report."""

from __future__ import annotations

import pytest

from esker.analyzer.cluster import add_times
from esker.backup.times import UnknownTime, resolve
from esker.ctl.views.space import finding_lines
from esker.node.api.timeline import Timeline

TIMELINE = Timeline([(1000, 5), (1001, 9), (1400, 9), (1401, 10), (1900, 50), (1901, 51)])


@pytest.mark.parametrize(
    ("seconds", "now", "found"),
    [
        (1000.9, 2000, (1000, 5)),
        (1300, 2000, (1300, 9)),
        (1410, 1902, (1401, 10)),
        (1800, 9000, (1401, 10)),
        (1902.5, 1902, (1901, 51)),
    ],
)
def test_a_time_resolves_backwards(seconds: float, now: float, found: tuple[float, int]) -> None:
    assert resolve(TIMELINE, now, seconds) == found


@pytest.mark.parametrize(
    ("seconds", "message"),
    [
        (999, r"before the first recorded time, .* \(revision 5\)"),
        (1800, r"no times were recorded from .* \(revision 10\) until .* \(revision 50\)"),
        (1990, r"no times were recorded from .* \(revision 51\): give"),
        (2002, "is in the future"),
    ],
)
def test_a_time_without_a_usable_revision(seconds: float, message: str) -> None:
    with pytest.raises(UnknownTime, match=message):
        resolve(TIMELINE, 2000, seconds)


def test_a_finding_has_a_rate_only_if_both_its_ends_have_times() -> None:
    common = {"share": 1, "text": "", "normal": False, "evidence": [], "remedy": ""}
    common |= {"compaction_helps": False, "writes": 400, "last_revision": 10}
    known, older = {**common, "first_revision": 6}, {**common, "first_revision": 5}
    add_times({**known, "findings": [known, older]}, TIMELINE)
    assert "400 writes in 7 minutes (60 per minute), between " in "".join(finding_lines(known))
    assert "writes" not in "".join(finding_lines(older))
