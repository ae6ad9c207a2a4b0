"""Condenses a long list of histories, for databases with millions of keys.

The largest histories are kept as they are. Adjacent small keys that the report would treat alike
are combined into one entry, named after their common prefix:

    /jobs/100/state, /jobs/101/state ... /jobs/199/state     all deleted     ►  /jobs/1   100 keys
"""

from __future__ import annotations

from collections import defaultdict
from heapq import nlargest
from os.path import commonprefix

from esker.analyzer.groups import combined, habit_of
from esker.analyzer.history import KeyHistory
from esker.analyzer.prefixes import Keys
from esker.analyzer.report import TOP_KEYS

GROUP_KEYS_MAX = 100
"""Maximum keys per combined entry. An entry that spans /a/x/ and /a/y/ is shown under /a/."""


def summarize(keys: Keys, prefix: bytes) -> Keys:
    """Condense sorted `keys`, preserving the overall totals and the totals under `prefix`.

    The result is not sorted.
    """
    shown = (item for item in keys if item[0].startswith(prefix))
    largest = dict(nlargest(len(keys) // GROUP_KEYS_MAX, keys, lambda item: item[1].size))
    largest.update(nlargest(TOP_KEYS, shown, lambda item: item[1].size))
    summary = list(largest.items())
    for start in range(0, len(keys), GROUP_KEYS_MAX):
        groups: defaultdict[object, Keys] = defaultdict(list)
        for key, history in keys[start : start + GROUP_KEYS_MAX]:
            if key not in largest:
                kind = habit_of(history), bool(history.lease), key.startswith(prefix)
                groups[kind].append((key, history))
        summary += map(_combine, groups.values())
    return summary


def _combine(keys: Keys) -> tuple[bytes, KeyHistory]:
    total = combined(keys)
    total.example = keys[0][0]
    return commonprefix([total.example, keys[-1][0]]) or b"", total  # noqa: RUF071
