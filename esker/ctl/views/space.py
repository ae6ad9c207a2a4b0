"""Renders the reports of `eskerctl space`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from textwrap import TextWrapper
from typing import Any

import msgspec

from esker.analyzer.explain import KeyReport
from esker.analyzer.findings import Cause, counted
from esker.analyzer.growth import signed_bytes
from esker.analyzer.verdict import percent
from esker.analyzer.wording import shortened
from esker.backup.moments import show_time
from esker.ctl.output import emit
from esker.objects.display import one_line
from esker.objects.units import human_bytes, human_duration

BAR_WIDTH = 24
ROWS_SHOWN = 10
EVIDENCE_SHARE = 0.25
"""A normal finding with this share of the file is shown with its evidence."""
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
    """Print a report from `make_report` or from a member."""
    emit(simple=_report(report), json=lambda: report, fields=_fields(report))


def _report(report: Mapping[str, Any]) -> Iterator[str]:
    verdict = report["verdict"]
    yield f"{verdict['text']} {verdict['culprit']}".rstrip()
    if verdict["detail"]:
        yield verdict["detail"]
    yield ""
    if "growth" in report:
        yield from _growth(report["growth"])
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
        part = percent(freed, freed + report["live"])
        yield f"Compaction would free about {human_bytes(freed)}, {part} of the data."
    else:
        yield "Compaction would free nothing."
    returned = human_bytes(report["defragmentation_frees"])
    yield f"Defragmenting afterwards would reclaim about {returned} of disk space."
    yield ""
    for finding in report["findings"]:
        if not finding["normal"] or finding["share"] >= 0.005:
            yield from finding_lines(finding)
    yield from _owners("resource", report["resources"])
    yield from _owners("namespace", report["namespaces"])
    if not report["tree"]["size"]:
        return
    yield ""
    yield "Largest prefixes (size, revisions, keys):"
    yield from _tree(report["tree"], report["tree"]["size"] * 0.02, 1)
    yield ""
    yield "Largest keys, with their history (size, revisions):"
    for key in report["top_keys"]:
        yield f"  {human_bytes(key['size']):>8} {key['revisions']:>9,}  {shortened(key['key'])}"


def finding_lines(finding: Mapping[str, Any]) -> Iterator[str]:
    """Yield a finding as its share and its text, followed by the evidence and the advice."""
    yield f"{100 * finding['share']:3.0f} %  {finding['text']}"
    if finding["normal"] and finding["share"] < EVIDENCE_SHARE:
        return
    details = [*_pace(finding), *finding["evidence"]]
    if finding["compaction_helps"]:
        details.append(f"Compaction would free {human_bytes(finding['compaction_frees'])}.")
    elif not finding["normal"]:
        details.append("Compaction will not help.")
    yield from _WRAPPER.wrap(" ".join(details))
    # A command in backticks stays on one line, so that it can be copied.
    remedy = re.sub(r"`[^`]*`", lambda found: found[0].replace(" ", "\0"), finding["remedy"])
    yield from (line.replace("\0", " ") for line in _WRAPPER.wrap(remedy))


def _owners(title: str, rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if not rows:
        return
    yield ""
    yield f"By {title} (live data, history, objects):"
    for row in rows[:ROWS_SHOWN]:
        sizes = f"{human_bytes(row['live']):>8} {human_bytes(row['history']):>9}"
        yield f"  {sizes} {row['objects']:>8,}  {row['name']:<28} {row['prefix']}".rstrip()
    if rest := rows[ROWS_SHOWN:]:
        size = human_bytes(sum(row["live"] + row["history"] for row in rest))
        yield f"  The others have {size} in all; -w json lists them."


def _growth(growth: Mapping[str, Any]) -> Iterator[str]:
    yield growth["text"]
    if growth["prefixes"]:
        yield "What grew (live data, history, keys):"
    for part in growth["prefixes"]:
        sizes = f"{signed_bytes(part['live']):>8} {signed_bytes(part['history']):>9}"
        yield f"  {sizes} {part['keys']:>+8,}  {shortened(part['prefix']) or '(all keys)'}"
    yield growth["forecast"]
    yield ""


def _pace(finding: Mapping[str, Any]) -> Iterator[str]:
    """Yield how fast a finding's keys were written and when, if that is known."""
    if "since" not in finding or finding["writes"] < 2:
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
    name = shortened(node["prefix"]) or "(all keys)"
    counts = f"{human_bytes(node['size']):>8} {node['revisions']:>9,} {node['keys']:>8,}"
    yield f"  {counts}  {'  ' * (depth - 1)}{name}"
    for part in node["parts"]:
        if part["size"] >= size_min and part["keys"] > 1:
            yield from _tree(part, size_min, depth + 1)


def _fields(report: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    verdict = report["verdict"]
    yield from (("Verdict", verdict["text"]), ("Severity", verdict["severity"]))
    yield "Fix", verdict["fix"]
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
        yield "Whatever could be a secret is shown as its size. Pass --show-secrets to see it."
