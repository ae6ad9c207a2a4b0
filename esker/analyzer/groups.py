"""Sorts keys into groups that belong together and behave alike.

Every key belongs to a chain of ever wider places, and its group is the narrowest one that is large
enough. Whatever is too small moves up one place, without the keys that have found their group:

    one key ─► /jobs/*/log ─► /jobs/*/ ─► /jobs/ ─► anywhere              for any key
    one key ─► one owner ─► one creator and kind of owner ─► one resource      for Kubernetes

Two culprits therefore never meet in their common prefix, and many small keys with one cause do.
Keys with different habits never share a group.

One Kubernetes incident writes objects of several kinds, and its cause may be the smallest of them.
So busy objects that depend on the same root are set aside first, and are large enough together.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator
from enum import Enum
from functools import cached_property
from operator import itemgetter
from os.path import commonprefix
from typing import TypeVar

from esker.analyzer.history import KeyHistory
from esker.analyzer.kubernetes import HELM, ObjectFacts, Owner, facts_of, with_roots
from esker.analyzer.prefixes import SEPARATORS, Keys
from esker.analyzer.samples import Samples, newest
from esker.objects.values import decode

SHARE_MIN = 0.05
"""The fraction of all row bytes that makes a group."""
OWNED_MIN = 10
"""An owner with fewer objects is not a culprit of its own, however large they are."""
HOT_REVISIONS = 20
"""An object that only passes through its life cycle has fewer revisions."""
BUSY_REVISIONS = 6
LOOP_DELETES = 5
SHAPE_BYTES_MAX = 256
"""The rest of a key is ignored: grouping takes time quadratic in the length of a shape."""

_VARYING = re.compile(rb"(?<![A-Za-z0-9])[A-Za-z]*+[0-9][A-Za-z0-9-]*+")
"""Matches the words of a key that contain a digit: counters, IDs and hashes."""
_FIRST_WORD = re.compile(rb"[a-z]{3,}+[-_.:|]").match
_PARENT = re.compile(rb".*/(?=.)|.*[:.|_-](?=.)|", re.DOTALL).match

T = TypeVar("T")
Place = tuple[Hashable, ...]
Objects = dict[bytes, ObjectFacts]


class Habit(Enum):
    """How a key is used, as far as its counters tell."""

    QUIET = "live, with few revisions"
    HOT = "rewritten often"
    GONE = "deleted"
    LOOPING = "created and deleted repeatedly"


def habit_of(history: KeyHistory) -> Habit:
    if history.deletes >= LOOP_DELETES * history.keys:
        return Habit.LOOPING
    if history.revisions >= HOT_REVISIONS * history.keys:
        return Habit.HOT
    return Habit.QUIET if history.live_size else Habit.GONE


class Group:
    """Keys that are judged together.

    - `keys`: in key order.
    - `objects`: the facts about those keys that were sampled and are Kubernetes objects.
    - `total`: the sum of the histories.
    - `root`: the object that all of `objects` depend on, if there is one.
    """

    def __init__(self, keys: Keys, objects: Objects) -> None:
        self.keys = sorted(keys, key=itemgetter(0))
        self.total = combined(keys)
        self.habit = habit_of(max(keys, key=lambda item: item[1].size)[1])
        self.objects = [facts for key in self.names() if (facts := objects.get(key))]
        self.root = self.common(lambda facts: facts.root)

    def names(self) -> Iterator[bytes]:
        """Yield the keys. For histories that combine several keys, yield one of them."""
        return (history.example or key for key, history in self.keys)

    @cached_property
    def prefix(self) -> bytes:
        """The only key, or the whole segments that all keys start with."""
        if self.total.keys == 1:
            return self.keys[0][0]
        shared = commonprefix([self.keys[0][0], self.keys[-1][0]]) or b""  # noqa: RUF071
        return shared[: max(shared.rfind(separator) for separator in SEPARATORS) + 1] or shared

    def tally(self, attribute: Callable[[ObjectFacts], T]) -> list[tuple[T, int]]:
        """Count the objects by an attribute, most common first. The counts are estimates unless
        every key was sampled.
        """
        counts = Counter(map(attribute, self.objects)).most_common()
        return [(each, round(n * self.total.keys / len(self.objects))) for each, n in counts]

    def usual(self, attribute: Callable[[ObjectFacts], T]) -> T | None:
        """Return the value that an attribute has for at least four in five objects."""
        for value, count in self.tally(attribute)[:1]:
            if 5 * count >= 4 * self.total.keys:
                return value
        return None

    def common(self, attribute: Callable[[ObjectFacts], T]) -> T | None:
        """Return the value that an attribute has for all objects."""
        values = set(map(attribute, self.objects))
        return values.pop() if len(values) == 1 else None

    @property
    def kind(self) -> str:
        """The most common kind of its objects; empty if it has none."""
        return self.tally(lambda facts: facts.kind)[0][0] if self.objects else ""


def combined(keys: Keys) -> KeyHistory:
    """Add up histories. The lease is that of the first key."""
    total = KeyHistory(keys=0, lease=keys[0][1].lease if keys else 0)
    for _, history in keys:
        total.revisions += history.revisions
        total.size += history.size
        total.live_size += history.live_size
        total.deletes += history.deletes
        total.keys += history.keys
        total.first = min(total.first or history.first, history.first)
        total.last = max(total.last, history.last)
    return total


def objects_in(samples: Samples) -> Objects:
    found = (
        (key, facts_of(key, decode(value)))
        for key, values in samples.items()
        if (value := newest(values))
    )
    return with_roots({key: facts for key, facts in found if facts})


def find_groups(keys: Keys, objects: Objects) -> list[Group]:
    """Return the groups among sorted keys. They do not overlap, and need not cover every key."""
    size_min = SHARE_MIN * sum([history.size for _, history in keys])
    resources = sorted({facts.resource for facts in objects.values()}, reverse=True)
    groups = _incidents(keys, resources, objects, size_min)
    taken = {key for group in groups for key, _ in group}
    by_habit: defaultdict[Habit, Keys] = defaultdict(list)
    for item in keys:
        key, history = item
        if key in taken and history.keys == 1:
            continue
        if history.size >= size_min and history.keys == 1 and history.puts > 2:
            groups.append([item])
        else:
            by_habit[habit_of(history)].append(item)
    for habit, items in by_habit.items():
        for part in take_resources(items, resources):
            groups += _by_origin(part, objects, habit, size_min)
        groups += _by_prefix(items, size_min)
    return [Group(items, objects) for items in groups]


def under(keys: Keys, prefix: bytes) -> slice:
    """Return where the keys with a prefix are among sorted keys."""
    start = bisect_left(keys, prefix, key=itemgetter(0))
    return slice(start, bisect_right(keys, prefix, start, key=lambda item: item[0][: len(prefix)]))


def take_resources(keys: Keys, resources: list[bytes]) -> Iterator[Keys]:
    """Remove and yield the keys of each resource. A nested prefix must precede its parent."""
    for resource in resources:
        place = under(keys, resource)
        yield keys[place]
        del keys[place]


def _incidents(keys: Keys, resources: list[bytes], objects: Objects, size_min: float) -> list[Keys]:
    """Return one group per resource for each root whose busy objects are large enough together."""
    busy = [
        (key, history)
        for key, history in keys
        if history.live_size and history.keys == 1 and history.revisions >= BUSY_REVISIONS
    ]
    by_root: defaultdict[Owner, dict[bytes, Keys]] = defaultdict(dict)
    for part in take_resources(busy, resources):
        for facts, items in _with_neighbors(part, objects):
            if facts:
                by_root[facts.root].setdefault(facts.resource, []).extend(items)
    return [
        items
        for parts in by_root.values()
        if len(parts) > 1 and sum(combined(each).size for each in parts.values()) >= size_min
        for items in parts.values()
    ]


def _take_large(places: dict[T, Keys], size_min: float, keys_min: int = 1) -> list[Keys]:
    """Remove and return the places that are large enough."""
    large = [
        place
        for place, items in places.items()
        if sum([history.size for _, history in items]) >= size_min
        and sum([history.keys for _, history in items]) >= keys_min
    ]
    return [places.pop(place) for place in large]


def _by_origin(keys: Keys, objects: Objects, habit: Habit, size_min: float) -> list[Keys]:
    """Group the objects of one resource. A place is a tuple; dropping its last item widens it."""
    places: dict[Place, Keys] = defaultdict(list)
    for facts, items in _with_neighbors(keys, objects):
        if facts is None:
            place: Place = (None, None)
        elif habit is Habit.HOT:
            place = (facts.writer, facts.origin if facts.kind == "Event" else "")
        elif facts.owner.kind == HELM:  # The current release belongs with the superseded ones.
            place = (HELM, facts.owner.name)
        else:
            source = (facts.creator, facts.owner.kind, bool(facts.state))
            place = (source, facts.owner.name or facts.origin)
        places[place] += items
    groups = []
    for keys_min in (OWNED_MIN, 1, 1):
        groups += _take_large(places, size_min, keys_min)
        rest, places = places, defaultdict(list)
        for place, items in rest.items():
            places[place[:-1]] += items
    return groups


def _with_neighbors(keys: Keys, objects: Objects) -> Iterator[tuple[ObjectFacts | None, Keys]]:
    """Split sorted keys into runs that each resemble one sampled object.

    Objects of one origin have similar names. So the keys between two samples are divided where two
    adjacent names have the least in common.
    """
    names = [history.example or key for key, history in keys]
    sampled = [index for index, name in enumerate(names) if name in objects]
    if not sampled:
        yield None, keys
    start = 0
    for index, following in zip(sampled, [*sampled[1:], 0], strict=False):
        end = len(keys)
        if following:
            shared = commonprefix([names[index], names[following]])  # noqa: RUF071
            first_side = names[index][: len(shared) + 1]
            after = range(index + 1, following + 1)
            end = next((at for at in after if not names[at].startswith(first_side)), following)
        yield objects[names[index]], keys[start:end]
        start = end


def _by_prefix(keys: Keys, size_min: float) -> list[Keys]:
    """Group keys by their shape, then by ever shorter prefixes of it."""
    places: dict[bytes, Keys] = defaultdict(list)
    for item in keys:
        places[shape(item[1].example or item[0])].append(item)
    by_length: defaultdict[int, dict[bytes, Keys]] = defaultdict(dict)
    for place, items in places.items():
        by_length[len(place)][place] = items
    groups = []
    for length in range(max(by_length, default=0), -1, -1):
        level = by_length.pop(length, {})
        groups += _take_large(level, size_min)
        for place, items in level.items():
            parent = _PARENT(place)[0]  # type: ignore[index]
            by_length[len(parent)].setdefault(parent, []).extend(items)
    return groups


def shape(key: bytes) -> bytes:
    """Return what a key has in common with its like. The first segment names the application.

    >>> [shape(key) for key in (b"/v2/jobs/17/log", b"/queue/mail-3f9a", b"app:users:17", b"x")]
    [b'/v2/jobs/*/', b'/queue/mail-', b'app:users:', b'']
    """
    key = key[:SHAPE_BYTES_MAX]
    end = key.rfind(b"/") + 1 or key.rfind(b":") + 1
    start = min(key.find(b"/", 1) + 1, end)
    word = _FIRST_WORD(key, end)
    return key[:start] + _VARYING.sub(b"*", key[start:end]) + (word[0] if word else b"")
