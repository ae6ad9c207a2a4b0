"""When a schedule's ticks fall, and where it continues after a change."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from esker.client import KeyValue, read_schedule
from esker.client.recipes.schedules import Position, Rule, continued


def utc(text: str) -> datetime:
    return datetime.fromisoformat(f"2027-{text}Z")


def rule(every=None, offset=0, cron=None, tz=None) -> Rule:
    return Rule.of(every=every, offset=offset, cron=cron, tz=tz)


@pytest.mark.parametrize(
    "tz", ["Europe/Berlin", "America/Santiago", "America/New_York", "Australia/Lord_Howe"]
)
@pytest.mark.parametrize("cron", ["30 2 * * *", "0 0 * * *", "45 1 * * *", "30 23 * * *"])
def test_a_daily_schedule_has_one_tick_on_each_day_of_the_year(cron: str, tz: str) -> None:
    daily, times = rule(cron=cron, tz=tz), [utc("01-01 00:00")]
    for _ in range(366):
        times.append(daily.after(times[-1]))
        assert daily.has(times[-1]) and daily.after(times[-1] + timedelta(minutes=50)) > times[-1]
    days = [each.astimezone(ZoneInfo(tz)).date() for each in times[1:]]
    assert {(later - earlier).days for earlier, later in pairwise(days)} == {1}


def test_the_repeated_hour_has_no_tick_in_the_past() -> None:
    nightly = rule(cron="30 2 * * *", tz="Europe/Berlin")
    assert nightly.after(utc("10-31 01:10")) == utc("11-01 01:30")
    hourly = rule(cron="30 * * * *", tz="Europe/Berlin")
    assert hourly.after(utc("10-31 00:30")) == utc("10-31 01:30")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (rule(cron="* * 1 * *"), "10-01 23:59"),
        (rule(cron="0 12 * * *"), "10-30 12:00"),
        (rule(cron="0 0 1 1 *"), "01-01 00:00"),
        (rule(every=0.001), "10-30 12:00"),
    ],
)
def test_the_latest_tick(given: Rule, expected: str) -> None:
    first = given.after(datetime(2000, 1, 1, tzinfo=UTC))
    assert given.latest(first, utc("10-30 12:00")) == utc(expected)


@pytest.mark.parametrize(
    ("old", "new", "now", "expected"),
    [
        ("0 3 * * *", "0 4 * * *", "10-30 12:00", "10-31 04:00"),
        ("0 3 * * *", "0 4 * * *", "10-30 03:30", "10-31 04:00"),
        ("0 3 * * *", "0 4 * * *", "11-05 03:30", "11-05 04:00"),
        ("0 3 * * *", "0 3,4 * * *", "10-30 03:30", "10-30 04:00"),
        ("0 3 * * *", "* * * * *", "10-30 03:00", "10-30 03:01"),
        ("0 3 * * *", "* * * * *", "10-30 02:58", "10-30 03:01"),
        ("0 * * * *", "0 4 * * *", "10-30 03:30", "10-30 04:00"),
    ],
)
def test_where_a_changed_schedule_continues(old: str, new: str, now: str, expected: str) -> None:
    stored = Position.at_tick(rule(cron=old), utc("10-30 03:00"))
    assert continued(stored, rule(cron=new), utc(now)).next == utc(expected)


def test_two_changes_in_a_row_do_not_repeat_a_run() -> None:
    position = Position.at_tick(rule(cron="0 3 * * *"), utc("10-30 03:00"))
    for cron in ("0 4 * * *", "0 5 * * *"):
        position = continued(position, rule(cron=cron), utc("10-30 03:30"))
    assert position.next == utc("10-31 05:00")


def test_a_new_time_zone_database_moves_the_next_tick() -> None:
    monthly = rule(cron="0 3 1 * *", tz="Europe/Berlin")
    stored = Position(utc("10-01 01:00"), monthly, utc("10-01 01:00"), next=utc("11-01 01:00"))
    assert continued(stored, monthly, utc("10-20 00:00")).next == utc("11-01 02:00")


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("@hourly", "10-30 13:00"),
        ("@daily", "10-31 00:00"),
        ("@midnight", "10-31 00:00"),
        ("@weekly", "10-31 00:00"),
        ("@monthly", "11-01 00:00"),
        ("0 0 * * 7", "10-31 00:00"),
        ("5\t4 * nov mon-fri", "11-01 04:05"),
    ],
)
def test_the_times_of_a_crontab(cron: str, expected: str) -> None:
    assert rule(cron=cron).after(utc("10-30 12:00")) == utc(expected)
    assert rule(cron="@yearly") == rule(cron="@annually") == rule(cron="0 0 1 1 *")


@pytest.mark.parametrize("old_name", ["Europe/Berlin", "Europe/Forgotten"])
def test_a_zone_with_a_new_name(old_name: str) -> None:
    old, new = Rule(cron="0 3 * * *", tz=old_name), rule(cron="0 3 * * *", tz="Europe/Oslo")
    stored = Position(utc("10-20 01:00"), old, utc("10-20 01:00"), next=utc("10-21 01:00"))
    overdue = continued(stored, new, utc("10-21 01:05"))
    assert (overdue.rule, overdue.next) == (new, stored.next)
    later = rule(cron="0 4 * * *", tz="Europe/Oslo")
    assert continued(stored, later, utc("10-20 01:30")).next == utc("10-21 02:00")


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"every": 0},
        {"every": float("inf")},
        {"every": 1, "cron": "* * * * *"},
        {"every": 1, "tz": "UTC"},
        {"cron": "* * * * *", "offset": 1},
        {"cron": "0 0 3 * * *"},
        {"cron": "61 * * * *"},
        {"cron": "@reboot"},
        {"cron": "0 0 31 2 *"},
        {"cron": "0 0 */20 * 1#2"},
        {"cron": "* * * * *", "tz": "Berlin"},
        {"cron": "* * * * *", "tz": "Europe"},
        {"cron": "* * * * *", "tz": ""},
    ],
)
def test_a_bad_definition_is_rejected(arguments: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="`"):
        rule(**arguments)


def test_a_bare_time_is_listed_without_a_definition() -> None:
    found = read_schedule(KeyValue(b"a/b.ticks/c/d", b"2027-10-30T01:00:00+00:00"))
    assert (found.lock, found.name, found.last) == ("a/b", "c/d", utc("10-30 01:00"))
    assert (found.definition, found.next) == ("", None)


@pytest.mark.parametrize("value", [b"", b"\xff", b"{}", b"2027-10-30", b'{"reached": 1}'])
def test_other_pairs_are_not_schedules(value: bytes) -> None:
    assert read_schedule(KeyValue(b"a.ticks/b", value)) is None
    assert read_schedule(KeyValue(b"a", b"2027-10-30T01:00:00+00:00")) is None
