"""Makes a long list of histories much shorter, for databases with millions of keys.

The largest histories stay as they are. Small keys that are neighbours, and that the report would
treat alike, become one sum. The name of the sum is the prefix that its keys have in common:

    /jobs/100/state, /jobs/101/state ... /jobs/199/state     all deleted     ►  /jobs/1   100 keys
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from heapq import nlargest
from os.path import commonprefix

from esker.analyzer.causes import KeySum, has_long_lease, pattern_of
from esker.analyzer.prefixes import Keys
from esker.analyzer.report import TOP_KEYS

NEIGHBOURS = 100
"""The greatest number of keys in a sum. A sum with keys of /a/x/ and /a/y/ is shown under /a/."""


def summarize(keys: Keys, leases: Mapping[int, int], prefix: bytes) -> Keys:
    """Return sums and single keys with the same totals as `keys`, which must be sorted. The totals
    of the keys below `prefix` stay the same, too. The result is not sorted.
    """
    shown = (item for item in keys if item[0].startswith(prefix))
    largest = dict(nlargest(len(keys) // NEIGHBOURS, keys, lambda item: item[1].size))
    largest.update(nlargest(TOP_KEYS, shown, lambda item: item[1].size))
    summary = list(largest.items())
    for start in range(0, len(keys), NEIGHBOURS):
        groups: defaultdict[object, Keys] = defaultdict(list)
        for key, history in keys[start : start + NEIGHBOURS]:
            if key not in largest:
                kind = (
                    pattern_of(key, history),
                    history.live_size > 0,
                    has_long_lease(history, leases),
                    key.startswith(prefix),
                )
                groups[kind].append((key, history))
        summary += map(_sum, groups.values())
    return summary


def _sum(keys: Keys) -> tuple[bytes, KeySum]:
    first_key, first = keys[0]
    total = KeySum(keys=len(keys), lease=first.lease, pattern=pattern_of(first_key, first))
    for _, history in keys:
        total.revisions += history.revisions
        total.size += history.size
        total.live_size += history.live_size
        total.deletes += history.deletes
    return commonprefix([first_key, keys[-1][0]]) or b"", total  # noqa: RUF071
