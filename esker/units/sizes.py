"""Formats byte sizes for the CLI and the log, as `size` in node/web/static/lib/format.js does."""

from __future__ import annotations

DEFAULT_QUOTA_BYTES = 2 << 30
NO_QUOTA_BYTES = (1 << 63) - 1
"""The quota of a member that was started with `--quota-backend-bytes=-1`."""


def human_bytes(size: int) -> str:
    """Return a size with a decimal unit, in etcdctl's form: `25 kB`, `2.1 MB`."""
    if size < 10:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB")
    power = min((len(str(size)) - 1) // 3, len(units) - 1)
    number = int(size / 1000**power * 10 + 0.5) / 10
    return f"{number:.1f} {units[power]}" if number < 10 else f"{number:.0f} {units[power]}"
