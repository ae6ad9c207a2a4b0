"""The report as JSON, for `eskerctl space -w json` and the member's API."""

from __future__ import annotations

from typing import Any

from esker.analyzer.prefixes import Prefix
from esker.analyzer.report import SpaceReport


def text_of(key: bytes) -> str:
    """Return a printable form of a key. Invalid UTF-8 is shown as `\\x..`."""
    text = key.decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def json_of(report: SpaceReport) -> dict[str, Any]:
    """Convert the report to JSON-compatible values."""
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
        "is_key": node.is_key,
        "parts": [_tree(part) for part in node.parts],
    }
