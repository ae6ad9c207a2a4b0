"""The space report: how a database's bytes are used, by which keys, and why.

It is JSON, as `eskerctl space -w json` and a member's API return it. These parts add up to `file`:

    live        the newest revision of each existing key
    history     older revisions of those keys
    deleted     all revisions of deleted keys
    overhead    slack in pages, branch pages, and other tables
    free        unused pages
"""

from __future__ import annotations

from heapq import nlargest
from typing import Any

import msgspec

from esker.analyzer.causes import key_findings
from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, Finding
from esker.analyzer.owners import owner_tables
from esker.analyzer.pages import page_findings
from esker.analyzer.prefixes import Prefix, tree
from esker.analyzer.verdict import verdict_on
from esker.analyzer.wording import text_of

TOP_KEYS = 10
PAGE_BYTES = 4096
_REMAINDERS = (Cause.OTHER, Cause.OVERHEAD, Cause.FREE)


def make_report(database: Database, prefix: bytes) -> dict[str, Any]:
    """The tree and the top keys are restricted to `prefix`."""
    facts, total, findings = database.file, database.total, findings_of(database)
    deleted = sum([history.size for _, history in database.keys if not history.live_size])
    shown = database.under(prefix)
    single = (item for item in shown if item[1].keys == 1)
    resources, namespaces = owner_tables(database)
    return {
        "verdict": verdict_on(database, findings).as_json(),
        "quota": facts.settings.quota,
        "alarms": list(facts.alarms),
        "file": facts.file,
        "live": total.live_size,
        "history": total.old_size - deleted,
        "deleted": deleted,
        "overhead": max(0, facts.used - total.size),
        "free": facts.file - facts.used,
        "compaction_frees": total.old_size,
        "defragmentation_frees": _defragmentation_frees(database),
        "first_revision": facts.first_revision,
        "last_revision": facts.last_revision,
        "compact_revision": facts.compact_revision,
        "written": database.written,
        "compacts_by_space": facts.compacts_by_space,
        "assumed_quota": facts.quota,
        "revisions": total.revisions,
        "keys": total.keys,
        "findings": [_finding(each, facts.file) for each in findings],
        "tree": _tree(tree(shown, prefix)),
        "top_keys": [
            {
                "key": text_of(key),
                "size": each.size,
                "old_size": each.old_size,
                "revisions": each.revisions,
            }
            for key, each in nlargest(TOP_KEYS, single, lambda item: item[1].size)
        ],
        "resources": msgspec.to_builtins(resources),
        "namespaces": msgspec.to_builtins(namespaces),
    }


def findings_of(database: Database) -> list[Finding]:
    """Return those that need attention, the normal ones, and the remainders, each largest first.
    Their sizes add up to the size of the file.
    """
    findings = [*key_findings(database), *page_findings(database.file, database.total.size)]
    return sorted(findings, key=lambda each: (each.normal, each.cause in _REMAINDERS, -each.size))


def _defragmentation_frees(database: Database) -> int:
    """Return the disk space that defragmenting after a compaction would reclaim. The key table's
    overhead shrinks in proportion to its data, down to one page.
    """
    facts, total = database.file, database.total
    key_pages = max(facts.used, total.size) - facts.other_tables
    left = key_pages * total.live_size // max(1, total.size)
    return facts.file - facts.used + max(0, key_pages - max(left, PAGE_BYTES))


def _finding(finding: Finding, file_bytes: int) -> dict[str, Any]:
    return {
        "cause": finding.cause.value,
        "prefix": text_of(finding.prefix),
        "share": round(finding.size / file_bytes, 3),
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
