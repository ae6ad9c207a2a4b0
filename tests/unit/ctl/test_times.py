"""Resolving a time into a revision, and the times in a space report."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from esker.backup.moments import parse_moment, show_time
from esker.backup.times import UnknownTime, resolve
from esker.ctl.views.space import finding_lines
from esker.doctor.space_report import add_times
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


# -- parsing a time


NOW = datetime(2026, 10, 26, 1, 0, tzinfo=UTC)


@pytest.fixture(autouse=True)
def central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1h30m", "2026-10-25T23:30:00Z"),
        ("1:15", "2026-10-26T00:15:00Z"),
        ("23:00:30", "2026-10-25T22:00:30Z"),
        ("2026-07-01 12:00", "2026-07-01T10:00:00Z"),
        ("2026-10-25T02:30+02:00", "2026-10-25T00:30:00Z"),
    ],
)
def test_times_are_local_and_in_the_past(text, expected):
    moment = parse_moment(text, NOW)
    assert moment == datetime.fromisoformat(expected)
    assert parse_moment(show_time(moment.timestamp()), NOW) == moment


@pytest.mark.parametrize("text", ["02:30", "2026-10-25 02:30", "2026-03-29 02:30"])
def test_a_time_that_daylight_saving_repeats_or_skips_is_ambiguous(text):
    with pytest.raises(ValueError, match=r"ambiguous .* use \S+ or \S+"):
        parse_moment(text, NOW)


@pytest.mark.parametrize("text", ["", "0", "-5", "0312", "2026-10-25", "yesterday", "9" * 30 + "h"])
def test_anything_else_is_rejected(text):
    with pytest.raises(ValueError, match=r"is not a revision|longer than"):
        parse_moment(text, NOW)


@pytest.mark.parametrize("text", ["9999-12-31T23:59-10:00", "0001-01-01T00:00+10:00"])
def test_a_time_that_cannot_be_shown_is_rejected(text):
    with pytest.raises(ValueError, match="is not a revision"):
        parse_moment(text, NOW)
