"""Formats sizes and durations for people. `size` in node/web/static/lib/format.js must agree."""

from __future__ import annotations

_WORDS = ("day", 86_400), ("hour", 3_600), ("minute", 60)
_SUFFIXES = ("h", 3_600_000), ("m", 60_000), ("s", 1_000)


def human_bytes(size: int) -> str:
    """Return a size with a decimal unit, in etcdctl's form: `25 kB`, `2.1 MB`."""
    if size < 10:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB")
    power = min((len(str(size)) - 1) // 3, len(units) - 1)
    number = int(size / 1000**power * 10 + 0.5) / 10
    return f"{number:.1f} {units[power]}" if number < 10 else f"{number:.0f} {units[power]}"


def human_duration(seconds: float, *, exact: bool = False) -> str:
    """Return a duration for a sentence, rounded to the largest unit that fits twice.

    >>> [human_duration(each) for each in (0.31, 1, 90.2, 30_000, 31_536_000)]
    ['0.3 seconds', '1 second', '90 seconds', '8 hours', '365 days']

    With `exact`, return it to the millisecond in the syntax of flags, for a default or a log field.

    >>> [human_duration(each, exact=True) for each in (0, 1.412, 5, 600)]
    ['0ms', '1412ms', '5s', '10m']
    """
    seconds = max(0, seconds)
    if exact:
        milliseconds = round(seconds * 1e3)
        for suffix, length in _SUFFIXES:
            if milliseconds and milliseconds % length == 0:
                return f"{milliseconds // length}{suffix}"
        return f"{milliseconds}ms"
    for word, length in _WORDS:
        if seconds >= 2 * length:
            return f"{seconds / length:,.0f} {word}s"
    number = round(seconds, 1 if seconds < 10 else 0)
    return "1 second" if number == 1 else f"{number:g} seconds"
