"""Compares keys as they were and as they are, and lists the writes that undo the difference."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from functools import cache, partial
from typing import NamedTuple

from esker.backup.live_keys import side_by_side
from esker.client import BlockingClient, KeyValue, rpcs
from esker.protocol.messages import LeaseTimeToLiveRequest


class Action(StrEnum):
    """In the order of execution: deletes come first, because they make room under a quota."""

    DELETE = "delete"
    OVERWRITE = "overwrite"
    RESTORE = "restore"


class Reason(StrEnum):
    """Why a key is skipped."""

    EXPIRED = "its lease has expired"
    LEASED = "it had a lease, and may be a released lock"
    HELD = "it has a lease, and may be a lock that is held"
    CHANGED = "it changed after the preview"
    TOO_LARGE = "it exceeds the server's request limit"


class Change(NamedTuple):
    """One key to write. `value` is None for a delete, and `lease` is 0 for none.

    `seen` is the key's mod revision in the preview, or 0 if it did not exist. `held` is whether it
    had a lease then.
    """

    key: bytes
    value: bytes | None
    lease: int
    seen: int
    held: bool

    @property
    def action(self) -> Action:
        if self.value is None:
            return Action.DELETE
        return Action.OVERWRITE if self.seen else Action.RESTORE

    def is_done(self, current: KeyValue | None) -> bool:
        """Return whether the key is already as this change would leave it."""
        if current is None:
            return self.value is None
        return (current.value, current.lease) == (self.value, self.lease)


class LeaseOptions(NamedTuple):
    """Which keys with a lease to put back, although that is not safe in general.

    - `drop_expired`: those whose lease has expired, without it. A lock or a registration would
      then never go away.
    - `revive`: those that were deleted while their lease lives on. A released lock would then
      block everybody, because its owner renews the lease and does not know that it holds the lock.
      Also those that have been created since. A lock that is held would then get a second holder.
    """

    drop_expired: bool = False
    revive: bool = False


class Plan(NamedTuple):
    """The changes in the order of execution, and the keys left out because of their lease."""

    changes: list[Change]
    skipped: dict[bytes, Reason]


def make_plan(
    client: BlockingClient, old: Iterable[KeyValue], new: Iterable[KeyValue], leases: LeaseOptions
) -> Plan:
    """Plan the way back from `new` to `old`, which are both in key order.

    A key gets its old lease back, or is left out as `LeaseOptions` explains.
    Only the differences are held in memory.
    """
    plan, alive = Plan([], {}), cache(partial(is_alive, client))
    before, after = (((pair.key, pair) for pair in side) for side in (old, new))
    for key, was, now in side_by_side(before, after):
        seen, held = (now.mod_revision, now.lease != 0) if now else (0, False)
        value, lease = (was.value, was.lease) if was else (None, 0)
        change = Change(key, value, lease, seen, held)
        if change.is_done(now):
            continue
        was_deleted = not (was and now and was.create_revision == now.create_revision)
        is_unsafe = lease and ((was_deleted and not leases.revive) or not alive(lease))
        if is_unsafe and now and now.value == value:
            continue  # Its owner has written it again under a new lease.
        if is_unsafe and alive(lease):
            plan.skipped[key] = Reason.LEASED
        elif is_unsafe and not leases.drop_expired:
            plan.skipped[key] = Reason.EXPIRED
        elif held and was_deleted and not leases.revive:
            plan.skipped[key] = Reason.HELD
        else:
            plan.changes.append(change._replace(lease=0) if is_unsafe else change)
    order = list(Action)
    plan.changes.sort(key=lambda change: order.index(change.action))
    return plan


def is_alive(client: BlockingClient, lease: int) -> bool:
    return client.call(rpcs.LEASE_TIME_TO_LIVE, LeaseTimeToLiveRequest(lease)).TTL >= 0
