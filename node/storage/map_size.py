"""The size of LMDB's memory map, which limits the database file, and the quota that fits in it."""

from __future__ import annotations

import resource
import sys

from esker.node.runtime.process import soft_limit
from esker.protocol.quota_sizes import NO_QUOTA_BYTES

_MAP_BYTES_MIN = 128 << 30
"""Minimum LMDB map size, whatever the quota.

Committed writes are applied even if they exceed the quota. If one did not fit in the map, the
member would crash, and crash again on every restart. The map uses address space, but no disk or
memory. Defragmentation needs two maps, which still fit in the 39-bit address space of small
machines.
"""
_MAP_BYTES_MAX = 16 << 40
"""Maximum LMDB map size. Some operators use a huge quota to mean "none", but a process has only
128 TiB of address space.
"""
_QUOTAS_PER_MAP = 4
"""Tombstones may take the data to twice the quota, and the file also has free pages."""
_MAPS_PER_ADDRESS_SPACE = 4
"""Under `ulimit -v`, this leaves room for a second generation and for the rest of the process."""


def map_bytes(quota: int) -> int:
    wanted = 0 if quota == NO_QUOTA_BYTES else _QUOTAS_PER_MAP * quota
    allowed = soft_limit(resource.RLIMIT_AS) // _MAPS_PER_ADDRESS_SPACE
    return min(max(_MAP_BYTES_MIN, wanted), _MAP_BYTES_MAX, allowed)


def quota_bytes_max() -> int:
    """Return the largest quota that `ulimit -v` allows, or NO_QUOTA_BYTES without that limit."""
    limit = soft_limit(resource.RLIMIT_AS)
    if limit == sys.maxsize:
        return NO_QUOTA_BYTES
    return limit // _MAPS_PER_ADDRESS_SPACE // _QUOTAS_PER_MAP
