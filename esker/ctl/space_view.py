"""Renders the reports of `eskerctl space`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from esker.analyzer.explain import KeyReport
from esker.ctl.output import emit
from esker.node.runtime.sizes import human_bytes

BAR_WIDTH = 24
_PARTS = {
    "live": "live data",
    "history": "history",
    "deleted": "deleted keys",
    "overhead": "overhead",
    "free": "free pages",
}


def show_report(report: Mapping[str, Any]) -> None:
    """Print a report from `json_of` or from a member."""
    emit(simple=_report(report), json=lambda: report, fields=_fields(report))


def _counted(number: int, noun: str) -> str:
    """Format a count with its noun, pluralized as needed.

    >>> _counted(1, "key"), _counted(2000, "key")
    ('1 key', '2,000 keys')
    """
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _report(report: Mapping[str, Any]) -> Iterator[str]:
    counts = f"{_counted(report['keys'], 'key')}, {_counted(report['revisions'], 'revision')}"
    yield f"{human_bytes(report['file'])} in the file, {counts}"
    for part, name in _PARTS.items():
        size = report[part]
        share = size / max(1, report["file"])
        yield f"  {name:<13}{human_bytes(size):>9}  {share:>4.0%}  {'#' * round(BAR_WIDTH * share)}"
    yield ""
    first, last = report["first_revision"], report["last_revision"]
    compacted = report["compact_revision"]
    state = f"Last compacted at revision {compacted}." if compacted else "It was never compacted."
    yield f"The history spans revisions {first} to {last}. {state}"
    yield f"Compaction would free about {human_bytes(report['compaction_frees'])} for new data."
    returned = human_bytes(report["defragmentation_frees"])
    yield f"Defragmenting afterwards would reclaim about {returned} of disk space."
    yield ""
    if not report["findings"]:
        yield "Nothing unusual found."
    for finding in report["findings"]:
        yield f"* {finding['text']}"
        yield f"  {finding['remedy']}"
    yield ""
    yield "Largest prefixes (size, revisions, keys):"
    yield from _tree(report["tree"], report["tree"]["size"] * 0.02, 1)
    yield ""
    yield "Keys with the largest history (size, revisions):"
    for key in report["top_keys"]:
        yield f"  {human_bytes(key['size']):>8} {key['revisions']:>9,}  {key['key']}"


def _tree(node: Mapping[str, Any], size_min: float, depth: int) -> Iterator[str]:
    name = node["prefix"] or "(all keys)"
    counts = f"{human_bytes(node['size']):>8} {node['revisions']:>9,} {node['keys']:>8,}"
    yield f"  {counts}  {'  ' * (depth - 1)}{name}"
    for part in node["parts"]:
        if part["size"] >= size_min and part["keys"] > 1:
            yield from _tree(part, size_min, depth + 1)


def _fields(report: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    for name in ("file", *_PARTS, "keys", "revisions"):
        yield name.capitalize(), report[name]
    for finding in report["findings"]:
        yield "Cause", finding["cause"]
        yield "Prefix", finding["prefix"].encode()


def show_steps(report: KeyReport) -> None:
    emit(simple=_steps(report), json=lambda: msgspec.to_builtins(report), fields=())


def _steps(report: KeyReport) -> Iterator[str]:
    if report.omitted:
        yield f"({report.omitted:,} older revisions are not shown)"
    for step in report.steps:
        lease = ""
        if step.lease:
            ttl = f"TTL {step.lease_ttl} s" if step.lease_ttl is not None else "ended"
            lease = f", lease {step.lease:x} ({ttl})"
        yield f"revision {step.revision}: {step.kind}, {human_bytes(step.size)}{lease}"
        yield from (f"    {line}" for line in step.difference)
    if report.same_lease:
        yield f"Other keys on the same lease: {', '.join(report.same_lease)}"
