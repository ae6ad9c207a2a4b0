"""The space report: how a database's bytes are used, by which keys, and why."""

from __future__ import annotations

from heapq import nlargest

import msgspec

from esker.analyzer.causes import key_findings
from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, FileFacts, Finding
from esker.analyzer.owners import Row, owner_tables
from esker.analyzer.pages import page_findings
from esker.analyzer.prefixes import Keys, Prefix, tree
from esker.analyzer.samples import Samples
from esker.analyzer.verdict import Situation, Verdict, verdict_on

TOP_KEYS = 10
PAGE_BYTES = 4096
_REMAINDERS = (Cause.OTHER, Cause.OVERHEAD, Cause.FREE)


class Sum(msgspec.Struct):
    """A breakdown of the file size, in bytes.

    - `live`: the newest revision of each existing key.
    - `history`: older revisions of those keys.
    - `deleted`: all revisions of deleted keys.
    - `overhead`: slack in pages, branch pages, and other tables.
    - `free`: unused pages.
    """

    file: int
    live: int
    history: int
    deleted: int
    overhead: int
    free: int


class SpaceReport(msgspec.Struct):
    """A report on what fills a database.

    - `findings`: those that need attention, the normal ones, and the remainders, each largest
      first. Their sizes add up to the size of the file.
    - `resources`, `namespaces`: empty unless the database has Kubernetes objects.
    - `written`: the newest time in those objects, in RFC 3339.
    - `histories`: those of all keys, for a comparison with another state.
    """

    facts: FileFacts
    sums: Sum
    revisions: int
    keys: int
    verdict: Verdict
    findings: list[Finding]
    tree: Prefix
    top_keys: Keys
    resources: list[Row]
    namespaces: list[Row]
    written: str
    histories: Keys

    @property
    def compaction_frees(self) -> int:
        """Bytes that compaction would free for new data."""
        return self.sums.history + self.sums.deleted

    @property
    def defragmentation_frees(self) -> int:
        """Disk space that defragmenting after a compaction would reclaim. The key table's overhead
        shrinks in proportion to its data, down to one page.
        """
        sums = self.sums
        freed = self.compaction_frees
        key_pages = sums.live + freed + sums.overhead - self.facts.other_tables
        left = key_pages * sums.live // max(1, sums.live + freed)
        return sums.free + max(0, key_pages - max(left, PAGE_BYTES))


def make_report(keys: Keys, samples: Samples, facts: FileFacts, prefix: bytes) -> SpaceReport:
    """Build the report from sorted histories. The tree and top keys are restricted to `prefix`."""
    database = Database(keys, samples, facts)
    total = database.total
    findings = [*key_findings(database), *page_findings(facts, total.size)]
    findings.sort(key=lambda each: (each.normal, each.cause in _REMAINDERS, -each.size))
    situation = Situation(
        facts,
        live=total.live_size,
        history=total.old_size,
        old_revisions=total.revisions - total.keys + total.deletes,
        culprits=[each for each in findings if not each.normal],
        is_kubernetes=2 * len(database.objects) > len(samples),
    )
    deleted = sum([history.size for _, history in keys if not history.live_size])
    shown = [item for item in keys if item[0].startswith(prefix)] if prefix else keys
    top = nlargest(
        TOP_KEYS, (item for item in shown if item[1].keys == 1), lambda item: item[1].size
    )
    return SpaceReport(
        facts,
        Sum(
            file=facts.file,
            live=total.size - total.old_size,
            history=total.old_size - deleted,
            deleted=deleted,
            overhead=max(0, facts.used - total.size),
            free=facts.file - facts.used,
        ),
        total.revisions,
        total.keys,
        verdict_on(situation),
        findings,
        tree(shown, prefix),
        top,
        *owner_tables(database),
        max((each.written for each in database.objects.values()), default=""),
        keys,
    )
