"""Renders the reports of `eskerctl space`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import ceil
from textwrap import TextWrapper
from typing import Any

import msgspec

from esker.analyzer.explain import KeyReport
from esker.analyzer.findings import NO_ACTION, Cause, counted
from esker.backup.moments import show_time
from esker.ctl.output import emit
from esker.node.runtime.durations import human_duration
from esker.node.runtime.sizes import human_bytes
from esker.objects.display import one_line

BAR_WIDTH = 24
STEPS_SHOWN = 20
CHANGES_SHOWN = 10
LINES_SHOWN, LINE_LENGTH_MAX = 200, 200
_WRAPPER = TextWrapper(100, " " * 7, " " * 7, break_long_words=False, break_on_hyphens=False)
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


def _report(report: Mapping[str, Any]) -> Iterator[str]:
    yield from report["status"]
    counts = f"{counted(report['keys'], 'key')}, {counted(report['revisions'], 'revision')}"
    yield f"{human_bytes(report['file'])} in the file, {counts}"
    sizes = {name: report[part] for part, name in _PARTS.items()}
    for finding in report["findings"]:
        if finding["cause"] == Cause.UNUSED_LEASES.value:
            sizes["overhead"] -= finding["size"]
            sizes["leases"] = finding["size"]
    for name, size in sizes.items():
        share = size / max(1, report["file"])
        bar = "#" * round(BAR_WIDTH * share)
        yield f"  {name:<13}{human_bytes(size):>9}  {share:>4.0%}  {bar}".rstrip()
    yield ""
    first, last = report["first_revision"], report["last_revision"]
    compacted = report["compact_revision"]
    state = f"Last compacted at revision {compacted}." if compacted else "It was never compacted."
    if report["revisions"]:
        yield f"The history spans revisions {first} to {last}. {state}"
    if "since" in report:
        yield f"It was written between {_period(report)}."
    if freed := report["compaction_frees"]:
        yield f"Compaction would free about {human_bytes(freed)} for new data."
    else:
        yield "Compaction would free nothing."
    returned = human_bytes(report["defragmentation_frees"])
    yield f"Defragmenting afterwards would reclaim about {returned} of disk space."
    yield ""
    if all(finding["normal"] for finding in report["findings"]):
        yield "Nothing unusual was found. The file holds:"
    has_advised = False
    for finding in report["findings"]:
        if not finding["normal"]:
            yield from finding_lines(finding)
        elif finding["share"] >= 0.005:
            # The only advice for a normal part is to compact, so give it once.
            yield from finding_lines({**finding, "remedy": NO_ACTION} if has_advised else finding)
            has_advised |= finding["remedy"] != NO_ACTION
    if not report["tree"]["size"]:
        return
    yield ""
    yield "Largest prefixes (size, revisions, keys):"
    yield from _tree(report["tree"], report["tree"]["size"] * 0.02, 1)
    yield ""
    yield "Largest keys, with their history (size, revisions):"
    for key in report["top_keys"]:
        yield f"  {human_bytes(key['size']):>8} {key['revisions']:>9,}  {key['key']}"


def finding_lines(finding: Mapping[str, Any]) -> Iterator[str]:
    """Yield a finding as its share and its text, followed by the evidence and the advice."""
    yield f"{100 * finding['share']:3.0f} %  {finding['text']}"
    details = [] if finding["normal"] else [*_pace(finding), *finding["evidence"]]
    if finding["compaction_helps"] and not finding["normal"]:
        details.append(f"Compaction would free {human_bytes(finding['compaction_frees'])}.")
    elif not finding["normal"]:
        details.append("Compaction will not help.")
    for paragraph in (" ".join(details), finding["remedy"]):
        if paragraph != NO_ACTION:
            yield from _WRAPPER.wrap(paragraph)


def _pace(finding: Mapping[str, Any]) -> Iterator[str]:
    """Yield how fast a finding's keys were written and when, if that is known."""
    if "since" not in finding:
        return
    writes, seconds = finding["writes"], max(1, finding["until"] - finding["since"])
    units = ("second", 1), ("minute", 60), ("hour", 3_600)
    unit, size = next((each for each in units if writes * each[1] >= 2 * seconds), ("day", 86_400))
    rate = f"{writes * size / seconds:,.0f} per {unit}"
    span = human_duration(round(seconds))
    yield f"{counted(writes, 'write')} in {span} ({rate}), between {_period(finding)}."


def _period(part: Mapping[str, Any]) -> str:
    return f"{show_time(part['since'])} and {show_time(ceil(part['until']))}"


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
        if not finding["normal"]:
            yield "Cause", finding["cause"]
            yield "Prefix", finding["prefix"].encode()


def show_steps(report: KeyReport) -> None:
    emit(simple=_steps(report), json=lambda: msgspec.to_builtins(report), fields=())


def _steps(report: KeyReport) -> Iterator[str]:
    title, *frequent = report.summary
    yield title
    yield from (f"  {line}" for line in frequent)
    if report.same_lease:
        yield f"Other keys on the same lease: {', '.join(report.same_lease)}"
    yield ""
    steps = report.steps[-STEPS_SHOWN:]
    if older := report.omitted + len(report.steps) - len(steps):
        yield f"({older:,} older revisions are not shown)"
    for step in steps:
        writers = f" by {', '.join(step.writers)}" if step.writers else ""
        ttl = "ended" if step.lease_ttl is None else f"TTL {step.lease_ttl} s"
        lease = f", lease {step.lease:x} ({ttl})" if step.lease else ""
        yield f"revision {step.revision}: {step.kind}{writers}, {human_bytes(step.size)}{lease}"
        for change in step.changes[:CHANGES_SHOWN]:
            yield f"    {change.path}: {change.old} -> {change.new}"
        if len(step.changes) > CHANGES_SHOWN:
            yield f"    and {counted(len(step.changes) - CHANGES_SHOWN, 'more change')}"
    yield ""
    yield "The newest value:"
    lines = report.value.splitlines()
    yield from (f"    {one_line(line, LINE_LENGTH_MAX)}" for line in lines[:LINES_SHOWN])
    if len(lines) > LINES_SHOWN:
        yield f"    ({len(lines) - LINES_SHOWN:,} more lines; -w json has them all)"
    if report.has_hidden_parts:
        yield "Secrets are hidden. Pass --show-secrets to see them."
