"""What a rule may know about the database around the group that it judges."""

from __future__ import annotations

from collections import Counter
from functools import cache

from esker.analyzer.findings import FileFacts
from esker.analyzer.groups import Group, combined, objects_in, under
from esker.analyzer.kubernetes import Owner
from esker.analyzer.prefixes import Keys
from esker.analyzer.rewrites import Rewrites
from esker.analyzer.samples import Samples


class Database:
    """All keys of a database, with the samples of their values.

    - `total`: the sum of all histories.
    - `objects`: the facts about the sampled Kubernetes objects, by key.
    - `is_kubernetes`: most samples are such objects. `written` is their newest time, in RFC 3339.
    - `rewrites(group)`: how a group's values change; cached.
    - `history_by_root`: the bytes of history in the groups of each Kubernetes root.
    """

    def __init__(self, keys: Keys, samples: Samples, file: FileFacts) -> None:
        self.keys = keys
        self.file = file
        self.total = combined(keys)
        self.objects = objects_in(samples)
        self.is_kubernetes = 2 * len(self.objects) > len(samples)
        self.written = max((each.written for each in self.objects.values()), default="")
        self.rewrites = cache(lambda group: Rewrites(group.names(), samples))
        self.history_by_root: Counter[Owner] = Counter()

    def under(self, prefix: bytes) -> Keys:
        """Return the keys with a prefix, including deleted ones."""
        return self.keys[under(self.keys, prefix)]

    def history_of(self, group: Group) -> int:
        """Return the bytes of a group's history and of the history that it may have caused."""
        return max(group.total.old_size, self.history_by_root[group.root] if group.root else 0)
