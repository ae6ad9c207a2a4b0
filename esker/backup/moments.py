"""Points in a cluster's history as users write them: a revision, a duration ago, or a time."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta

from esker.node.config.values import exact_duration_ms

Moment = int | datetime
"""A revision, or a time with its zone."""

EXAMPLES = "a revision (1200), a duration ago (10m) or a time (03:12, 2026-12-26T03:12:30Z)"

_TIME = r"\d\d:\d\d(:\d\d(\.\d+)?)? ?(Z|[+-]\d\d(:?\d\d)?)?"


def parse_moment(text: str, now: datetime) -> Moment:
    """Parse a moment. A time without a zone is local, and one without a date is the most recent.

    Raises ValueError if `text` is malformed, or is a local time that a change of daylight saving
    time repeats or skips.

    >>> now = datetime(2026, 12, 26, 1, 0, tzinfo=UTC)
    >>> parse_moment("1200", now)
    1200
    >>> print(parse_moment("10m", now), "|", parse_moment("03:12Z", now))
    2026-12-26 00:50:00+00:00 | 2026-12-25 03:12:00+00:00
    """
    text = re.sub(r"^(\d:)", r"0\1", text.strip())
    with suppress(OverflowError):
        if re.fullmatch(r"[1-9][0-9]{0,17}", text):
            return int(text)
        if re.fullmatch(rf"[12]\d{{3}}-\d\d-\d\d[T ]{_TIME}", text):
            return _with_zone(datetime.fromisoformat(text))
        if re.fullmatch(_TIME, text):
            clock = time.fromisoformat(text)
            today = datetime.combine(now.astimezone(clock.tzinfo).date(), clock)
            return _with_zone(
                today if today.timestamp() <= now.timestamp() else today - timedelta(1)
            )
        if re.fullmatch(r"([0-9.]+(ms|[smh]))+", text):
            return now - timedelta(milliseconds=exact_duration_ms(text))
    raise ValueError(f"{text!r} is not {EXAMPLES}")


def _with_zone(moment: datetime) -> datetime:
    first, second = (moment.replace(fold=fold).astimezone(moment.tzinfo) for fold in (0, 1))
    if first != second:
        choices = " or ".join(sorted({first.isoformat(), second.isoformat()}))
        raise ValueError(f"{moment} is ambiguous because the clocks changed: use {choices}")
    return first


def show_time(seconds: float) -> str:
    """Format Unix seconds as a local time with its zone, which `parse_moment` accepts."""
    return datetime.fromtimestamp(seconds, UTC).astimezone().isoformat(timespec="seconds")
