"""The space report: how a database's bytes are used, by which keys, and why."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest

import msgspec

from esker.analyzer.causes import Judge
from esker.analyzer.findings import (
    DELETE_OR_RAISE,
    NEAR_QUOTA_SHARE,
    NO_ACTION,
    Cause,
    FileFacts,
    Finding,
)
from esker.analyzer.pages import page_findings
from esker.analyzer.prefixes import Keys, Prefix, summed, tree
from esker.analyzer.samples import Samples
from esker.node.runtime.sizes import DEFAULT_QUOTA_BYTES, NO_QUOTA_BYTES, human_bytes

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


class TopKey(msgspec.Struct):
    """A key with a large history."""

    key: bytes
    size: int
    old_size: int
    revisions: int


class SpaceReport(msgspec.Struct):
    """A report on what fills a database.

    - `status`: sentences about the quota and the alarms, as far as they are known.
    - `findings`: largest first, then the remainders. Their sizes add up to the size of the file.
    """

    facts: FileFacts
    sums: Sum
    revisions: int
    keys: int
    status: list[str]
    findings: list[Finding]
    tree: Prefix
    top_keys: list[TopKey]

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
    total = summed(b"", keys)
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
        list(_status(facts)),
        _findings(keys, samples, facts, total.size),
        tree(shown, prefix),
        [TopKey(key, each.size, each.old_size, each.revisions) for key, each in top],
    )


def _findings(keys: Keys, samples: Samples, facts: FileFacts, row_bytes: int) -> list[Finding]:
    found = [*Judge(keys, samples, facts).findings(), *page_findings(facts, row_bytes)]
    found.sort(key=lambda each: (each.normal and each.cause in _REMAINDERS, -each.size))
    if found and facts.is_full and all(each.normal for each in found):
        # Nobody is at fault, but something has to be done, and the largest part is where to start.
        remedy = DELETE_OR_RAISE if found[0].remedy == NO_ACTION else found[0].remedy
        found[0] = found[0]._replace(normal=False, remedy=remedy)
    return found


def _status(facts: FileFacts) -> Iterator[str]:
    usage, quota = facts.quota_usage, facts.settings.quota
    if "NOSPACE" in facts.alarms:
        yield "The NOSPACE alarm is active, so the cluster rejects writes."
    if "CORRUPT" in facts.alarms:
        yield "The CORRUPT alarm is active: the members' data differs."
    if quota and quota < NO_QUOTA_BYTES:
        share = usage / quota
        yield f"{human_bytes(usage)} of the {human_bytes(quota)} quota is used ({share:.0%})."
    elif not quota and usage >= NEAR_QUOTA_SHARE * DEFAULT_QUOTA_BYTES:
        default = human_bytes(DEFAULT_QUOTA_BYTES)
        yield f"{human_bytes(usage)} is used. The quota is unknown here; the default is {default}."
