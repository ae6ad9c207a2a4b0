"""The report as JSON: the output of `eskerctl space -w json`, and the answer of a member."""

from __future__ import annotations

from typing import Any

from esker.analyzer.prefixes import Prefix
from esker.analyzer.report import SpaceReport


def text_of(key: bytes) -> str:
    """Return a key for people. Bytes that are not UTF-8 are shown as `\\x..`."""
    text = key.decode(errors="backslashreplace")
    return "".join(mark if mark.isprintable() else ascii(mark)[1:-1] for mark in text)


def json_of(report: SpaceReport) -> dict[str, Any]:
    """Return the report as values that every JSON encoder accepts."""
    sums = report.sums
    return {
        "file": sums.file,
        "live": sums.live,
        "history": sums.history,
        "deleted": sums.deleted,
        "overhead": sums.overhead,
        "free": sums.free,
        "compaction_frees": report.compaction_frees,
        "defragmentation_frees": report.defragmentation_frees,
        "first_revision": report.first_revision,
        "last_revision": report.last_revision,
        "compact_revision": report.compact_revision,
        "revisions": report.revisions,
        "keys": report.keys,
        "findings": [
            {
                "cause": finding.pattern.value,
                "prefix": text_of(finding.where.prefix),
                "share": round(finding.share, 3),
                "text": finding.text,
                "remedy": finding.remedy,
            }
            for finding in report.findings
        ],
        "tree": _tree(report.tree),
        "top_keys": [
            {
                "key": text_of(key.key),
                "size": key.size,
                "old_size": key.old_size,
                "revisions": key.revisions,
            }
            for key in report.top_keys
        ],
    }


def _tree(node: Prefix) -> dict[str, Any]:
    return {
        "prefix": text_of(node.prefix),
        "size": node.size,
        "old_size": node.old_size,
        "revisions": node.revisions,
        "keys": node.keys,
        "parts": [_tree(part) for part in node.parts],
    }
