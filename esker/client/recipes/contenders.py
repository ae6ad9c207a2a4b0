"""The queue of a lock or an election: leased keys under its name, oldest first.

    migrate/1f42   created at revision 7    holds the lock, because it is the oldest
    migrate/1f43   created at revision 9    watches the key before it
    migrate/plan   somebody's data          is not a claim, because it is not named after its lease

The keys are those of etcd's Go client and of the Lock and Election services, so all of them exclude
each other. The queue is kept here rather than by those services, because a member withdraws the key
of a client that it loses, and a failover would cost the client its place.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from operator import attrgetter

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import Compacted
from esker.client.keys import KeyClient
from esker.protocol import rpcs
from esker.protocol.kv import EventType, KeyValue, SortOrder, SortTarget
from esker.protocol.messages import LeaderResponse, RangeRequest, RangeResponse

_GRANTED_ID = re.compile(rb"[0-9a-f]{15,16}")


def is_claim(name: bytes, pair: KeyValue) -> bool:
    """A Go client that resumes an election may have moved its claim to another lease."""
    has_moved = pair.version > 1 and _GRANTED_ID.fullmatch(pair.key, len(name) + 1)
    return bool(pair.lease and (pair.key == b"%b/%x" % (name, pair.lease) or has_moved))


def nearest(name: bytes, count: int, *, newest: bool, before: int = 0) -> RangeRequest:
    """Read the `count` oldest or newest keys under a name. `claims_in` takes the response."""
    # The values are read too, because etcd 3.7 omits the lease without them.
    return replace(
        op.get(name + b"/", prefix=True),
        limit=count,
        sort_target=SortTarget.CREATE,
        sort_order=SortOrder.DESCEND if newest else SortOrder.ASCEND,
        max_create_revision=max(0, before - 1),
    )


async def claims_in(
    kv: KeyClient, name: bytes, found: RangeResponse, count: int, *, before: int = 0
) -> list[KeyValue]:
    """Return the `count` oldest claims, or with `before`, the newest ones before that revision.

    If `found` has too few, because other keys fill its limit, all keys are read. Raises Compacted.
    """

    def is_wanted(pair: KeyValue) -> bool:
        return is_claim(name, pair) and not 0 < before <= pair.create_revision

    claims = list(filter(is_wanted, found.kvs))
    if found.more and len(claims) < count:
        everything = kv.range(name + b"/", prefix=True, revision=found.revision)
        claims = [pair async for pair in everything if is_wanted(pair)]
        claims.sort(key=attrgetter("create_revision"), reverse=bool(before))
    return claims[:count]


async def find_leader(kv: KeyClient, name: bytes) -> RangeResponse:
    """Return a response with the oldest claim. It has no pair if there is none."""
    while True:
        found = await kv.call(rpcs.RANGE, nearest(name, 1, newest=False))
        with suppress(Compacted):
            return replace(found, kvs=await claims_in(kv, name, found, 1))


async def follow_leaders(kv: KeyClient, name: bytes) -> AsyncIterator[LeaderResponse]:
    """Yield an election's leader, and then each new value and each new leader.

    etcd's Observe RPC would do the same, but it stays silent about an expired token.
    """
    kv, last = kv.with_options(retry_timeout=None), None
    while True:
        found = await find_leader(kv, name)
        leader = found.kvs[0] if found.kvs else None
        keys = op.key_range(leader.key) if leader else op.key_range(name + b"/", prefix=True)
        # Create it before the caller gets control, so that it belongs to the history that was read.
        watch = kv.watch(*keys, start_revision=found.revision + 1)
        if leader is not None and leader != last:
            last = leader
            yield LeaderResponse(found.revision, leader, header=found.header)
        with suppress(Compacted):
            async with watch:
                async for event in watch:
                    if leader is None and not is_claim(name, event.kv):
                        continue
                    if leader is None or event.type is EventType.DELETE:
                        break
                    last = event.kv
                    header = replace(found.header, revision=last.mod_revision)
                    yield LeaderResponse(last.mod_revision, last, header=header)
