"""Compares keys as they were with keys as they are, and lists the writes that undo the difference.

Keys and values stay base64-encoded, as in the client's messages.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

from esker.ctl.client import unb64
from esker.ctl.kv import pages

Call = Callable[[str, Mapping[str, Any]], Any]
"""Sends a unary request, as `Client.call` does."""

Pair = Mapping[str, Any]
"""A KeyValue message."""

Span = Mapping[str, str]
"""The `key` of a range request and, unless it is a single key, its `range_end`."""


class Action(StrEnum):
    """In the order of execution: deletes come first, because they make room under a quota."""

    DELETE = "delete"
    OVERWRITE = "overwrite"
    RESTORE = "restore"


class Reason(StrEnum):
    """Why a key is skipped."""

    EXPIRED = "its lease has expired"
    CHANGED = "it changed after the preview"
    TOO_LARGE = "it exceeds the server's request limit"


class Change(NamedTuple):
    """One key to write. `value` is None for a delete, and `lease` is 0 for none.

    `seen` is the key's mod revision in the preview, or 0 if it did not exist. `held` is whether it
    had a lease then.
    """

    key: str
    value: str | None
    lease: int
    seen: int
    held: bool

    @property
    def action(self) -> Action:
        if self.value is None:
            return Action.DELETE
        return Action.OVERWRITE if self.seen else Action.RESTORE

    def is_done(self, current: Pair | None) -> bool:
        """Return whether the key is already as this change would leave it."""
        if current is None:
            return self.value is None
        return (current.get("value", ""), int(current.get("lease", 0))) == (self.value, self.lease)


class Plan(NamedTuple):
    """The changes in the order of execution, and the keys left out because of an expired lease."""

    changes: list[Change]
    expired: list[str]


def read_pairs(call: Call, span: Span, revision: int) -> Iterator[Pair]:
    """Yield the pairs at `revision` in key order. Raises CallError, also if it gets compacted."""
    for response in pages(call, {**span, "revision": revision}):
        yield from response.get("kvs", [])


def make_plan(call: Call, old: Iterable[Pair], new: Iterable[Pair], *, drop_leases: bool) -> Plan:
    """Plan the way back from `new` to `old`, which are both in key order.

    A key gets its old lease back. If that has expired, the key is left out, because a lock or a
    registration without a lease would never go away; `drop_leases` restores it nevertheless.
    Only the differences are held in memory.
    """
    plan, alive = Plan([], []), cache(partial(is_alive, call))
    for key, was, now in _side_by_side(old, new):
        seen, held = (int(now["mod_revision"]), "lease" in now) if now else (0, False)
        value, lease = (was.get("value", ""), int(was.get("lease", 0))) if was else (None, 0)
        change = Change(key, value, lease, seen, held)
        if change.is_done(now):
            continue
        if not lease or alive(lease):
            plan.changes.append(change)
        elif now and now.get("value", "") == value:
            continue  # Its owner has written it again under a new lease.
        elif drop_leases:
            plan.changes.append(change._replace(lease=0))
        else:
            plan.expired.append(key)
    order = list(Action)
    plan.changes.sort(key=lambda change: order.index(change.action))
    return plan


def _side_by_side(
    old: Iterable[Pair], new: Iterable[Pair]
) -> Iterator[tuple[str, Pair | None, Pair | None]]:
    merged = heapq.merge(
        ((pair["key"], "old", pair) for pair in old),
        ((pair["key"], "new", pair) for pair in new),
        key=lambda item: unb64(item[0]),
    )
    for key, items in groupby(merged, itemgetter(0)):
        sides = {side: pair for _, side, pair in items}
        yield key, sides.get("old"), sides.get("new")


def is_alive(call: Call, lease: int) -> bool:
    return int(call("lease/timetolive", {"ID": lease}).get("TTL", 0)) >= 0
