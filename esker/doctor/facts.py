"""What `eskerctl doctor` knows about a member, and the growth forecast that follows from it."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from esker.analyzer.advice import FULL_IMMINENT_SECONDS
from esker.node.runtime.quantile import Buckets
from esker.objects.units import human_bytes, human_duration
from esker.protocol.status import CONNECTION_LIMIT


class PrefixLimit(NamedTuple):
    """One limit of a prefix's quota and its usage. `unit` is "bytes" or "keys"."""

    prefix: str
    unit: str
    used: int
    limit: int


NO_PORT = "it has no client port"


class Wait(NamedTuple):
    """What a member says that runs, but serves no clients. `reason` completes "it is ..."."""

    reason: str
    advice: str
    is_sealed: bool = False


class MemberFacts(NamedTuple):
    """One member's reported state. Sizes are in bytes. `error` is set if it did not respond.

    - `endpoint`: a peer URL if the member has not `started`.
    - `sampled`: when its status arrived, in monotonic seconds.
    - `hash`: covers `compact_revision` to `hash_revision`. `compact_revision` is None if the hash
      is unavailable.
    - `quota`: 0 if disabled or unknown.
    - `keys`, `puts`, `last_compaction`, `fsyncs`, `prefix_limits`, `cpu_seconds`, `is_interpreted`:
      from /metrics; 0 or empty if unknown.
    - `auto_compaction`: None if unknown. etcd does not report it.
    - `compacts_by_space`: the member compacts whenever history takes too much of the quota.
    - `reclaimable`: the part of `in_use` that such a member compacts as soon as it needs the room.
    - `certificates`: expiry in Unix seconds, by the name of the flag that sets the file.
    - `repairs`, `is_repairing`: how often it was replaced, and whether it is catching up from that.
    - `wait`: set if it is running, but responds only to probes.
    - `skipped`: the checks that could not be made, each with its reason.
    """

    endpoint: str
    error: str = ""
    started: bool = True
    is_learner: bool = False
    sampled: float = 0.0
    version: str = ""
    is_esker: bool = False
    leader: int = 0
    applied: int = 0
    revision: int = 0
    compact_revision: int | None = None
    hash: int = 0
    hash_revision: int = 0
    size: int = 0
    in_use: int = 0
    quota: int = 0
    keys: int = 0
    puts: int = 0
    last_compaction: int = 0
    fsyncs: Buckets = MappingProxyType({})
    prefix_limits: tuple[PrefixLimit, ...] = ()
    cpu_seconds: float = 0.0
    is_interpreted: bool = False
    alarms: tuple[str, ...] = ()
    auto_compaction: bool | None = None
    compacts_by_space: bool = False
    reclaimable: int = 0
    certificates: Mapping[str, float] = MappingProxyType({})
    repairs: int = 0
    is_repairing: bool = False
    wait: Wait | None = None
    skipped: tuple[str, ...] = ()

    @property
    def is_at_connection_limit(self) -> bool:
        """Whether it is running, but has refused our connection."""
        return CONNECTION_LIMIT in self.error

    @property
    def is_silent(self) -> bool:
        return self.error not in ("", NO_PORT) and not self.is_at_connection_limit

    @property
    def quota_usage(self) -> int:
        """Bytes that count against the quota: data in use for esker, the whole file for etcd."""
        return self.in_use if self.is_esker else self.size

    @property
    def is_compacted(self) -> bool:
        """Whether anything compacts the history: the member itself, or a client."""
        return bool(self.auto_compaction or self.compact_revision)


class Headroom(NamedTuple):
    """How far a member is below its quota. Sizes are in bytes.

    - `left`: None if the quota is unknown. It includes history that would make way for writes.
    - `live_growth_per_second`: the part of the growth that is new keys rather than history.
    - `seconds_until_full`: None if the quota is unknown, or nothing grows that compaction does not
      remove in time.
    - `refuses_writes`: the NOSPACE alarm is active, so clients cannot use the remaining space.
    """

    endpoint: str
    quota: int
    left: int | None
    growth_per_second: int
    live_growth_per_second: int
    seconds_until_full: int | None
    refuses_writes: bool

    @property
    def forecast(self) -> str:
        """The growth forecast, phrased to complete "The database ..."."""
        if self.left == 0:
            return "is full"
        if self.refuses_writes:
            return "rejects writes while the alarm is active"
        if not self.growth_per_second:
            return "is not growing"
        growing = f"is growing by {human_bytes(self.growth_per_second)} per second"
        if self.seconds_until_full is None:
            return f"{growing}, all of it history that compaction removes"
        return f"{growing} and will be full in about {human_duration(self.seconds_until_full)}"


def headroom(before: MemberFacts, now: MemberFacts) -> Headroom:
    """Return a member's headroom, from two samples in which it responded."""
    seconds = now.sampled - before.sampled
    growth = max(0, round((now.in_use - before.in_use) / seconds)) if seconds > 0 else 0
    # No metric has the size of the live data, so go by the share of the puts that added a key.
    puts, added = now.puts - before.puts, max(0, now.keys - before.keys)
    live = round(growth * min(1, added / max(1, puts))) if now.puts else growth
    left, until_full = None, None
    if now.quota:
        left = max(0, now.quota - now.quota_usage + now.reclaimable)
        until_full = _seconds_until_full(now, growth=growth, live=live) if left else 0
    nospace = "NOSPACE" in now.alarms
    return Headroom(now.endpoint, now.quota, left, growth, live, until_full, nospace)


def _seconds_until_full(member: MemberFacts, *, growth: int, live: int) -> int | None:
    # Use the data in use for etcd too: new data fills free pages before the file grows.
    room = member.quota - member.in_use + member.reclaimable
    # A compaction that runs on a schedule cannot be relied on to come within the hour.
    in_time = member.is_compacted and room > growth * FULL_IMMINENT_SECONDS
    lasting = live if member.compacts_by_space or in_time else growth
    return room // lasting if lasting else None
