"""The space report: how a database's bytes are used, by which keys, and why."""

from __future__ import annotations

from collections.abc import Mapping
from heapq import nlargest

import msgspec

from esker.analyzer.causes import Finding, find_causes
from esker.analyzer.prefixes import Keys, Prefix, summed, tree

TOP_KEYS = 10
PAGE_BYTES = 4096


class FileFacts(msgspec.Struct):
    """The report's inputs other than the histories.

    - `file`, `used`: bytes in all pages, and in the pages that are not free.
    - `other_tables`: the part of `used` outside the key table.
    - `leases`: TTL in seconds by lease ID.
    """

    file: int
    used: int
    first_revision: int
    last_revision: int
    compact_revision: int
    leases: Mapping[int, int]
    other_tables: int = 0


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

    - `first_revision`, `last_revision`: the span of the history.
    - `compact_revision`: the revision of the last compaction; 0 if there was none.
    - `other_tables`: overhead that compaction cannot free, such as leases and users.
    """

    sums: Sum
    first_revision: int
    last_revision: int
    compact_revision: int
    revisions: int
    keys: int
    findings: list[Finding]
    tree: Prefix
    top_keys: list[TopKey]
    other_tables: int = 0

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
        key_pages = sums.live + freed + sums.overhead - self.other_tables
        left = key_pages * sums.live // max(1, sums.live + freed)
        return sums.free + max(0, key_pages - max(left, PAGE_BYTES))


def make_report(keys: Keys, facts: FileFacts, prefix: bytes) -> SpaceReport:
    """Build the report from sorted histories. The tree and top keys are restricted to `prefix`."""
    total = summed(b"", keys)
    deleted = sum([history.size for _, history in keys if not history.live_size])
    shown = [item for item in keys if item[0].startswith(prefix)] if prefix else keys
    top = nlargest(
        TOP_KEYS, (item for item in shown if item[1].keys == 1), lambda item: item[1].size
    )
    return SpaceReport(
        Sum(
            file=facts.file,
            live=total.size - total.old_size,
            history=total.old_size - deleted,
            deleted=deleted,
            overhead=max(0, facts.used - total.size),
            free=facts.file - facts.used,
        ),
        facts.first_revision,
        facts.last_revision,
        facts.compact_revision,
        total.revisions,
        total.keys,
        find_causes(keys, compacted=facts.compact_revision > 0, leases=facts.leases),
        tree(shown, prefix),
        [TopKey(key, each.size, each.old_size, each.revisions) for key, each in top],
        facts.other_tables,
    )
