import time
from datetime import UTC, datetime

import pytest

from esker.backup.moments import parse_moment, show_time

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
