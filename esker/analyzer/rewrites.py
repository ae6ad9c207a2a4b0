"""Summarizes how the sampled revisions of a group differ from their predecessors."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple, TypeVar

from esker.analyzer.samples import Samples
from esker.objects.changes import Revision, path_text, reordered_part
from esker.objects.values import Item, Path

COMPARED_MAX = 200
COMPARED_BYTES_MAX = 4 << 20
"""Limits for one group. Comparing two Kubernetes objects takes about a millisecond."""
FREQUENT_SHARE = 0.2
"""A field that changes in this fraction of the rewrites is worth naming."""
FIGHT_SHARE = 0.1
"""A contested field needs only this fraction: each change causes several writes of the status."""
FEW_FIELDS = 3
_IS_SHOWN = re.compile(r"[^<]{1,24}").fullmatch

T = TypeVar("T")


class Flapping(NamedTuple):
    """A field that keeps returning to earlier values.

    - `field`: empty if the values have no fields.
    - `values`: for display; empty if they are hidden, long or many.
    - `share`: the fraction of the rewrites that change it.
    """

    field: str
    values: list[str]
    writers: list[str]
    share: float


class Rewrites:
    """Statistics on the rewrites of some keys.

    - `compared`: the number of rewrites that were examined, of `keys` keys.
    - `unchanged`, `reordered`: those that stored the same value, or its parts in another order.
    - `reordered_part`: what the last of the reordered ones changed.
    - `growth`: the bytes by which they enlarged the values, in total.
    - `formats`: the values' formats.
    - `_changes`: by path, how many rewrites changed it; `_writers`: who did.
    - `_subtrees`: by path, how many changed it or anything below it.
    - `_returns`: by path, how many restored an earlier value, of `_chances` that could have.
    """

    def __init__(self, keys: Iterable[bytes], samples: Samples) -> None:
        self.keys = self.compared = self.unchanged = self.reordered = self.growth = self._size = 0
        self.reordered_part = ""
        self.formats: Counter[str] = Counter()
        self._changes: Counter[Path] = Counter()
        self._subtrees: Counter[Path] = Counter()
        self._returns: Counter[Path] = Counter()
        self._chances: Counter[Path] = Counter()
        self._writers: defaultdict[Path, Counter[str]] = defaultdict(Counter)
        self._values: defaultdict[Path, dict[str, None]] = defaultdict(dict)
        self._all_writers: Counter[str] = Counter()
        rewritten = [key for key in keys if len(samples.get(key, ())) > 1]
        # Any prefix of this order is spread evenly over the keys.
        for _, key in sorted((index * 0.618 % 1, key) for index, key in enumerate(rewritten)):
            if self.compared >= COMPARED_MAX or self._size >= COMPARED_BYTES_MAX:
                break
            self._add(samples[key])

    def _add(self, values: list[bytes | None]) -> None:
        self.keys += 1
        before: Revision | None = None
        earlier: defaultdict[Path, list[object]] = defaultdict(list)
        for value in values:
            revision = None if value is None else Revision(value)
            if before is not None and revision is not None:
                self._compare(before, revision, earlier)
            before = revision

    def _compare(
        self, before: Revision, revision: Revision, earlier: defaultdict[Path, list[object]]
    ) -> None:
        """Count one rewrite. `earlier` has the values that each field of this key has had."""
        self.compared += 1
        self._size += len(revision.value)
        self.growth += len(revision.value) - len(before.value)
        self.formats[revision.decoded.format] += 1
        differences = revision.differences(before)
        if revision.value == before.value:
            self.unchanged += 1
        elif not differences:
            self.reordered += 1
            self.reordered_part = reordered_part(before, revision)
        writers = revision.writers(before, [each.path for each in differences])
        self._all_writers.update(writers)
        paths = dict.fromkeys(_general(each.path) for each in differences)
        subtrees = dict.fromkeys(path[: end + 1] for path in paths for end in range(len(path)))
        self._subtrees.update(subtrees.keys())
        for path in paths:
            self._changes[path] += 1
            self._writers[path].update(writers)
        for exact, old, new in differences:
            path = _general(exact)
            self._chances[path] += bool(earlier[exact])
            self._returns[path] += new in earlier[exact]
            earlier[exact].append(old)
            if len(self._values[path]) < 4:
                self._values[path].update(
                    dict.fromkeys(revision.show(v, exact) for v in (old, new))
                )

    @property
    def writers(self) -> list[str]:
        """The frequent writers, most frequent first."""
        return _frequent(self._all_writers, self.compared)

    @property
    def fields(self) -> list[str]:
        """The fields that change frequently.

        If every rewrite changes another entry of a map, the map is named.
        """
        return list(map(path_text, self._frequent_paths()))

    @property
    def is_narrow(self) -> bool:
        """Whether there are only a few `fields`, and no other field ever changed."""
        named = self._frequent_paths()
        return 0 < len(named) <= FEW_FIELDS and all(
            any(path[: len(each)] == each for each in named) for path in self._changes
        )

    def _frequent_paths(self) -> list[Path]:
        frequent = _frequent(self._subtrees, self.compared)
        parents = {path[:-1] for path in frequent}
        return [path for path in frequent if path not in parents]

    def returns(self, field: str) -> int:
        return sum(count for path, count in self._returns.items() if path_text(path) == field)

    def flapping(self) -> Flapping | None:
        """Return the field that changes back and forth, preferring one with several writers.

        One writer's flapping field is ignored if other fields change more often.
        """
        found = []
        for path in _frequent(self._changes, self.compared, FIGHT_SHARE):
            writers = sorted(_frequent(self._writers[path], self._changes[path]))
            is_main = self._changes[path] == max(self._changes.values())
            is_main = is_main and self._changes[path] >= FREQUENT_SHARE * self.compared
            if 3 * self._returns[path] > 2 * self._chances[path] and (is_main or writers[1:]):
                values = list(self._values[path])
                is_short = len(values) < 4 and all(map(_IS_SHOWN, values))
                share = self._changes[path] / self.compared
                found.append(Flapping(path_text(path), values if is_short else [], writers, share))
        return max(found, key=lambda each: len(each.writers) > 1, default=None)


def _general(path: Path) -> Path:
    """Drop list indexes, so that the same field of different items counts as one."""
    return tuple(
        Item() if isinstance(part, Item) and part.label.isdecimal() else part for part in path
    )


def _frequent(counts: Counter[T], total: int, share: float = FREQUENT_SHARE) -> list[T]:
    return [each for each, count in counts.most_common() if count >= share * total]
