"""Finds queues, schedules and locks by the shape of their keys, since nothing lists them.

It reads keys without values, in pages. After a page with nothing new, it skips the other keys with
that page's common prefix, so a million jobs or sessions cost a few pages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from operator import eq

from esker.client import BlockingClient, KeyValue, Schedule, op, read_schedule, rpcs
from esker.client.recipes.contenders import is_claim
from esker.client.recipes.schedules import INFIX
from esker.protocol.messages import RangeRequest

PAGE_KEYS = 1000
PAGES_MAX = 200
_UNSKIPPED_PAGES = 10
"""Nothing is skipped if the rest fits into this many."""
_CROWD_MIN = 10
"""A page that spans fewer entries of its folder may just be where two long queues meet."""
_READS_PER_TXN = 100

_OF_QUEUE = re.compile(
    rb"(.*?)(?:/dead)?/(?:(?:list:[a-z]+|ready):[0-9a-f]{18}[0-3anr]:"
    rb"|(?:claimed|later|run|job):[0-9a-f]{16}:|live:[0-9a-f]{16}\Z)",
    re.DOTALL,
)
_IN_QUEUE = re.compile(
    rb"(.*?)(?:/dead)?/(?:payload|record|result|list|claimed|ended|live|idle|id|running|next"
    rb"|ready|later|run|settled|stop|then|job|lock|attempts):",
    re.DOTALL,
)
"""The sections of a queue, in all releases. `_OF_QUEUE` has the keys that prove that it is one."""
_LIKE_CLAIM = re.compile(rb"(.*)/[0-9a-f]{1,16}", re.DOTALL)
_LEASE_DIGITS_MIN = 12
_INTERNAL = b".esker/"


@dataclass
class Inventory:
    """`locks` has each one's claims. `skipped` has the prefixes that were not searched to their
    end, and `stopped_at` the first key that was not, if the search has given up.
    """

    queues: set[bytes] = field(default_factory=set)
    schedules: list[Schedule] = field(default_factory=list)
    locks: dict[bytes, list[KeyValue]] = field(default_factory=dict)
    skipped: list[bytes] = field(default_factory=list)
    stopped_at: bytes | None = None

    def size(self) -> int:
        return len(self.queues) + len(self.schedules) + sum(map(len, self.locks.values()))

    def is_in_queue(self, key: bytes) -> bool:
        match = _IN_QUEUE.match(key)
        return match is not None and match[1] in self.queues


def search(client: BlockingClient, prefix: bytes = b"") -> Inventory:
    """Each page is read at its own revision. Raises the client's errors."""
    found, crowded = Inventory(), b""
    start, end = op.key_range(prefix, prefix=True)
    for _ in range(PAGES_MAX):
        page = client.call(rpcs.RANGE, RangeRequest(start, end, PAGE_KEYS, keys_only=True))
        before = found.size()
        _add(client, found, page.kvs)
        if not page.more:
            break
        start = page.kvs[-1].key + b"\0"
        if found.size() == before and page.count > _UNSKIPPED_PAGES * PAGE_KEYS:
            crowded = _crowded(page.kvs, crowded, prefix)
            if crowded:
                found.skipped = [each for each in found.skipped if not each.startswith(crowded)]
                found.skipped.append(crowded)
                start = op.key_range(crowded, prefix=True)[1]
                if start == b"\0" or b"\0" < end <= start:
                    break
    else:
        found.stopped_at = start
    found.skipped = [each for each in found.skipped if not found.is_in_queue(each)]
    return found


def _crowded(page: Sequence[KeyValue], previous: bytes, searched: bytes) -> bytes:
    """Return the prefix to skip, if any. It grows to cover crowded neighbors, as from `user1` and
    `user2` to `user`, but never to their whole folder, or to all that is searched.
    """
    shared = _common(page[0].key, page[-1].key)
    floor = max(shared.rfind(b"/") + 1, len(searched))
    entries = {pair.key[floor:].partition(b"/")[0] for pair in page}
    if len(shared) <= floor or len(entries) < _CROWD_MIN:
        return b""
    wider = _common(shared, previous)
    return wider if len(wider) > floor and b"/" not in previous[floor:] else shared


def _common(one: bytes, other: bytes) -> bytes:
    return one[: sum(takewhile(bool, map(eq, one, other)))]


def _add(client: BlockingClient, found: Inventory, page: Sequence[KeyValue]) -> None:
    # etcd 3.7 omits a lease together with the value, so there only its length can reveal an ID.
    has_leases = any(pair.lease for pair in page)
    wanted = []
    for pair in page:
        if match := _OF_QUEUE.match(pair.key):
            found.queues.add(match[1])
        elif _INTERNAL in pair.key:
            continue
        elif INFIX in pair.key:
            wanted.append(pair.key)
        elif match := _LIKE_CLAIM.fullmatch(pair.key):
            is_long = len(pair.key) - match.end(1) > _LEASE_DIGITS_MIN
            if is_claim(match[1], pair) if has_leases else is_long:
                wanted.append(pair.key)
    for pair in _with_values(client, wanted):
        name = pair.key.rpartition(b"/")[0]
        if schedule := read_schedule(pair):
            found.schedules.append(schedule)
        elif is_claim(name, pair):
            found.locks.setdefault(name, []).append(pair)


def _with_values(client: BlockingClient, keys: Sequence[bytes]) -> Iterator[KeyValue]:
    for first in range(0, len(keys), _READS_PER_TXN):
        batch = keys[first : first + _READS_PER_TXN]
        result = client.txn(then=[op.get(key) for key in batch])
        for position in range(len(batch)):
            yield from result.found(position)
