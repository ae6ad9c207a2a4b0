"""Compares a database with an earlier state: what grew, and when the quota will be reached."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from esker.analyzer.findings import FileFacts
from esker.analyzer.groups import combined, under
from esker.analyzer.history import KeyHistory
from esker.analyzer.prefixes import DEPTH_MAX, Keys, children, node_of
from esker.analyzer.verdict import Verdict, growing
from esker.analyzer.wording import text_of
from esker.objects.units import human_bytes, human_duration
from esker.protocol.quota_sizes import NO_QUOTA_BYTES

SHARE_MIN = 0.05
"""The fraction of all growth that makes a prefix worth listing."""
EXPLAINED_SHARE = 0.7
"""A prefix is replaced by its children if those that are listed have this much of its growth."""
KEYS_LISTED_MAX = 3
LIVE_SHARE = 0.01
"""If history will be compacted, its prefixes are listed only if live data grew less than this."""
KUBERNETES_SECONDS = 1800
"""The API server keeps five to ten minutes of history, so a shorter interval proves nothing."""
ESKER_ROW_BYTES = 28
"""About how much longer a row is in esker's format than in etcd's."""


class Earlier(NamedTuple):
    """An earlier state of the database.

    - `keys`: as from `comparable`.
    - `seconds`: its age; None if that is unknown. `basis` says how it is known, as a sentence.
    - `is_partial`: it lacks the history, and the keys that have been deleted since.
    """

    keys: Keys
    revision: int
    seconds: float | None
    basis: str = ""
    is_partial: bool = False


def comparable(keys: Keys, file: FileFacts) -> Keys:
    """Convert the sizes to those of etcd's format, in place."""
    if not file.is_etcd:
        for _, history in keys:
            history.size -= ESKER_ROW_BYTES * history.revisions
            history.live_size -= ESKER_ROW_BYTES * history.keys if history.live_size else 0
    return keys


def add_growth(report: dict[str, Any], keys: Keys, earlier: Earlier) -> None:
    """Add `growth` to the JSON report on `keys`, and raise its verdict if the quota is near."""
    total = _change(b"", earlier, keys)
    is_bounded = earlier.is_partial or _is_history_bounded(report, earlier)
    live_only = earlier.is_partial or (is_bounded and total["live"] > LIVE_SHARE * total["history"])
    deltas = _deltas(earlier.keys, keys, live_only=live_only)
    grown = sum(max(0, each.size) for _, each in deltas)
    net = sum(each.size for _, each in deltas)
    prefixes = _grown(b"", deltas, max(1, SHARE_MIN * (net if net > 0 else grown)), DEPTH_MAX)
    parts = [_change(prefix, earlier, keys) for prefix in prefixes]
    parts.sort(key=lambda part: -part["live"] - (0 if live_only else part["history"]))

    lasting = total["live"] + (0 if is_bounded else total["history"])
    seconds = _seconds_until_full(report, lasting, earlier.seconds)
    forecast = _forecast(report, lasting, earlier, seconds)
    if is_bounded and total["history"] > 0:
        forecast += " That leaves out history, assuming that compactions continue."
    report["growth"] = {
        "revision": earlier.revision,
        "seconds": earlier.seconds,
        **{name: total[name] for name in ("live", "history", "keys")},
        "seconds_until_full": seconds,
        "text": _summary(total, earlier),
        "forecast": forecast,
        "prefixes": parts,
    }
    verdict = Verdict.from_json(report["verdict"])
    if lasting > 0 and not earlier.seconds:
        detail = f"{verdict.detail} This ignores growth: pass --elapsed."
        verdict = verdict._replace(detail=detail.lstrip())
    elif seconds is not None:
        is_history = not is_bounded and total["history"] > total["live"]
        verdict = growing(verdict, seconds, _reached(report, seconds), is_history=is_history)
    report["verdict"] = verdict.as_json()


def _is_history_bounded(report: dict[str, Any], earlier: Earlier) -> bool:
    """Return whether compactions keep up. One early in the interval may have been the only one."""
    if report["compacts_by_space"]:
        return True
    is_short = (earlier.seconds or 0) < KUBERNETES_SECONDS
    if report["resources"] and report["compact_revision"] and is_short:
        return True
    return bool(2 * report["compact_revision"] > earlier.revision + report["last_revision"])


def signed_bytes(size: int) -> str:
    """
    >>> signed_bytes(2_500), signed_bytes(-12), signed_bytes(0)
    ('+2.5 kB', '-12 B', '+0 B')
    """
    return ("-" if size < 0 else "+") + human_bytes(abs(size))


def _change(prefix: bytes, earlier: Earlier, keys: Keys) -> dict[str, Any]:
    old, new = (each[under(each, prefix)] for each in (earlier.keys, keys))
    before, after = combined(old), combined(new)
    counts = [sum(each.keys for _, each in part if each.live_size) for part in (old, new)]
    return {
        "prefix": text_of(prefix),
        "live": after.live_size - before.live_size,
        "history": 0 if earlier.is_partial else after.old_size - before.old_size,
        "keys": counts[1] - counts[0],
    }


def _deltas(old: Keys, new: Keys, *, live_only: bool) -> Keys:
    """Return the keys that changed in size, each with the difference as its `size`."""
    sizes: dict[bytes, int] = {}
    for keys, sign in ((old, -1), (new, 1)):
        for key, history in keys:
            size = history.live_size if live_only else history.size
            sizes[key] = sizes.get(key, 0) + sign * size
    return [(key, KeyHistory(size=size)) for key, size in sorted(sizes.items()) if size]


def _grown(prefix: bytes, deltas: Keys, size_min: float, depth: int) -> Iterator[bytes]:
    """Yield the longest prefixes that explain the growth. Going from the top down, keys that only
    replace others cancel out.
    """
    if not deltas:
        return
    node = node_of(prefix, deltas)
    parts = children(node.prefix, deltas) if depth and len(deltas) > 1 else {}
    sizes = {name: combined(part).size for name, part in parts.items()}
    large = [name for name, size in sizes.items() if size >= size_min]
    explained = sum(sizes[name] for name in large)
    gross = max(node.size, sum(size for size in sizes.values() if size > 0))
    is_top = depth == DEPTH_MAX  # "Everything" would say nothing.
    is_flat = len(large) > KEYS_LISTED_MAX and all(len(parts[name]) == 1 for name in large)
    if is_flat and node.prefix.strip(b"/") and node.size >= size_min:
        yield node.prefix
    elif large and (is_top or explained >= EXPLAINED_SHARE * gross):
        for name in large:
            yield from _grown(name, parts[name], size_min, depth - 1)
    elif node.size >= size_min:
        yield node.prefix


def _seconds_until_full(report: dict[str, Any], lasting: int, seconds: float | None) -> int | None:
    if not seconds or lasting <= 0 or report["assumed_quota"] >= NO_QUOTA_BYTES:
        return None
    used = report["file"] - report["free"]
    rows = report["live"] + report["compaction_frees"]
    overhead = min(2, used / max(1, rows))
    if report["compacts_by_space"]:
        used -= report["compaction_frees"] * overhead
    return round(max(0, report["assumed_quota"] - used) / (lasting * overhead / seconds))


def _summary(total: dict[str, Any], earlier: Earlier) -> str:
    age = f", {human_duration(earlier.seconds)} earlier" if earlier.seconds else ""
    change = f"{total['keys']:+,} keys, {signed_bytes(total['live'])} of live data"
    if earlier.is_partial:
        return (
            f"Since revision {earlier.revision}{age}: {change}. That revision has been compacted,"
            " so this counts only the keys created since, and none that were deleted or resized."
        )
    history = f"{signed_bytes(total['history'])} of history"
    text = f"Since revision {earlier.revision}{age}: {change}, and {history}."
    return f"{text} {earlier.basis}".rstrip()


def _forecast(report: dict[str, Any], lasting: int, earlier: Earlier, seconds: int | None) -> str:
    if lasting <= 0:
        return "At this rate, the quota will not be reached."
    if not earlier.seconds:
        return "The time between the two states is unknown. For a forecast, pass --elapsed."
    rate = f"The data grows by {human_bytes(round(lasting * 86_400 / earlier.seconds))} a day"
    if seconds is None:
        return f"{rate}."
    return f"{rate}, so {_reached(report, seconds)}."


def _reached(report: dict[str, Any], seconds: int) -> str:
    article = "the" if report["quota"] else "an assumed"
    quota = f"{article} {human_bytes(report['assumed_quota'])} quota"
    if seconds > 10 * 365 * 86_400:
        return f"{quota} is more than ten years away"
    return f"{quota} will be reached in about {human_duration(seconds)}"
