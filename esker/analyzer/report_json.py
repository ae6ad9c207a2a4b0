"""The report as JSON, for `eskerctl space -w json` and the member's API."""

from __future__ import annotations

from typing import Any

import msgspec

from esker.analyzer.advice import Severity
from esker.analyzer.prefixes import Prefix
from esker.analyzer.report import SpaceReport
from esker.analyzer.verdict import Fix, Verdict
from esker.analyzer.wording import text_of


def json_of(report: SpaceReport) -> dict[str, Any]:
    sums, facts = report.sums, report.facts
    return {
        "verdict": verdict_json(report.verdict),
        "quota": facts.settings.quota,
        "alarms": list(facts.alarms),
        **msgspec.structs.asdict(sums),
        "compaction_frees": report.compaction_frees,
        "defragmentation_frees": report.defragmentation_frees,
        "first_revision": facts.first_revision,
        "last_revision": facts.last_revision,
        "compact_revision": facts.compact_revision,
        "written": report.written,
        "compacts_by_space": facts.compacts_by_space,
        "assumed_quota": facts.quota,
        "revisions": report.revisions,
        "keys": report.keys,
        "findings": [
            {
                "cause": finding.cause.value,
                "prefix": text_of(finding.prefix),
                "share": round(finding.size / sums.file, 3),
                "size": finding.size,
                "text": finding.text,
                "evidence": list(finding.evidence),
                "compaction_helps": finding.compaction_helps,
                "compaction_frees": finding.freed,
                "remedy": "" if finding.normal else finding.remedy,
                "normal": finding.normal,
                "writes": finding.writes,
                "first_revision": finding.first,
                "last_revision": finding.last,
            }
            for finding in report.findings
        ],
        "tree": _tree(report.tree),
        "top_keys": [
            {
                "key": text_of(key),
                "size": each.size,
                "old_size": each.old_size,
                "revisions": each.revisions,
            }
            for key, each in report.top_keys
        ],
        "resources": msgspec.to_builtins(report.resources),
        "namespaces": msgspec.to_builtins(report.namespaces),
    }


def verdict_json(verdict: Verdict) -> dict[str, str]:
    severity = verdict.severity.name.lower() if verdict.severity else "none"
    return verdict._asdict() | {"severity": severity, "fix": verdict.fix.value}


def verdict_from_json(fields: dict[str, str]) -> Verdict:
    severity = None if fields["severity"] == "none" else Severity[fields["severity"].upper()]
    return Verdict(
        severity, Fix(fields["fix"]), fields["text"], fields["culprit"], fields["detail"]
    )


def _tree(node: Prefix) -> dict[str, Any]:
    return {
        "prefix": text_of(node.prefix),
        "size": node.size,
        "old_size": node.old_size,
        "revisions": node.revisions,
        "keys": node.keys,
        "is_key": node.is_key,
        "parts": [_tree(part) for part in node.parts],
    }
