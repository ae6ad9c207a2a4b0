"""The result of judging a part of a database, and the facts that every judgment needs."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

import msgspec

from esker.analyzer.advice import FULL_FRACTION
from esker.protocol.quota_sizes import DEFAULT_QUOTA_BYTES, NO_QUOTA_BYTES

LARGE_SHARE, LARGE_SHARE_IF_FULL = 0.25, 0.1
"""The fraction of the quota from which a part of the database matters."""
_USUAL_QUOTAS = DEFAULT_QUOTA_BYTES, 8 << 30, NO_QUOTA_BYTES
"""etcd's default, its suggested maximum, and none."""


class Cause(Enum):
    """The ways in which a database fills up. The values appear in machine-readable output."""

    UNCHANGED = "rewritten-unchanged"
    REORDERED = "rewritten-in-another-order"
    FIGHT = "writers-overwrite-each-other"
    READINESS = "readiness-flaps"
    ALTERNATING = "alternating-values"
    LARGE = "large-values-rewritten"
    HOT = "rewritten-often"
    LOOP = "created-and-deleted-in-a-loop"
    DELETED = "deleted-but-not-compacted"
    PILE = "live-keys-pile-up"
    LEASED = "leases-that-do-not-end"
    UNUSED_LEASES = "leases-without-keys"
    FREE = "free-pages"
    OVERHEAD = "page-overhead"
    HEARTBEAT = "heartbeats"
    NOT_COMPACTED = "history-that-is-not-compacted"
    LIVE = "live-data"
    OTHER = "everything-else"


class Finding(NamedTuple):
    """What a part of the file is, why it is there, and what to do about it.

    - `text`, `remedy` and each item of `evidence`: complete sentences.
    - `size`: its bytes; `freed`: those that compaction would free.
    - `prefix`: its only key, or the prefix of all its keys.
    - `normal`: it accounts for bytes, but nobody is at fault. Its remedy is not shown.
    - `kin`: groups whose findings have the same one are siblings, and get one finding together.
    - `writes`: its puts and deletes, from revision `first` to `last`. 0 if it is not about keys.
    """

    cause: Cause
    text: str
    remedy: str = ""
    evidence: Sequence[str] = ()
    normal: bool = False
    kin: Hashable = None
    size: int = 0
    freed: int = 0
    prefix: bytes = b""
    writes: int = 0
    first: int = 0
    last: int = 0

    @property
    def compaction_helps(self) -> bool:
        """Whether compaction frees most of it for good. A pile keeps growing regardless."""
        return 2 * self.freed > self.size and self.cause not in (Cause.PILE, Cause.LEASED)


class Settings(msgspec.Struct, frozen=True):
    """What the server knows and its database does not. None means unknown.

    - `reclaimable`: for a member that compacts by space, the history that makes way for writes.
    - `limited_prefixes`: those that have a quota.
    """

    quota: int | None = None
    auto_compaction: bool | None = None
    reclaimable: int | None = None
    limited_prefixes: tuple[str, ...] = ()


class FileFacts(msgspec.Struct):
    """What a database holds other than keys.

    - `file`, `used`: bytes in all pages, and in the pages that are not free.
    - `other_tables`: the part of `used` outside the key table; `lease_table` is a part of that.
    - `compact_revision`: the revision of the last compaction; 0 if there was none.
    - `leases`: TTL in seconds by lease ID. `used_leases` are those that have keys.
    - `alarms`: the names of the active alarms.
    - `is_etcd`: it is in etcd's format, as esker's snapshots are too.
    - `is_from_esker`: esker has written it at some time.
    """

    file: int = 0
    used: int = 0
    first_revision: int = 0
    last_revision: int = 0
    compact_revision: int = 0
    leases: Mapping[int, int] = {}
    other_tables: int = 0
    lease_table: int = 0
    alarms: Sequence[str] = ()
    is_etcd: bool = False
    is_from_esker: bool = False
    used_leases: set[int] = set()
    settings: Settings = Settings()

    @property
    def quota_usage(self) -> int:
        """The bytes that count against the quota: etcd counts free pages too; esker does not."""
        return self.file if self.is_etcd else self.used

    @property
    def quota(self) -> int:
        """The quota. A file does not record it, so assume the smallest usual one that fits."""
        if self.settings.quota:
            return self.settings.quota
        if self.has_alarm:
            return max(1, self.quota_usage)
        return next(each for each in _USUAL_QUOTAS if self.quota_usage <= each)

    @property
    def has_alarm(self) -> bool:
        return "NOSPACE" in self.alarms

    @property
    def is_full(self) -> bool:
        """Whether writes are rejected, or the data in use is near the quota."""
        lasting = self.used - (self.settings.reclaimable or 0)
        return self.has_alarm or lasting > FULL_FRACTION * self.quota

    @property
    def is_compacted(self) -> bool:
        """Whether anything compacts the history. esker does so unless it is told not to."""
        automatic = self.settings.auto_compaction
        return bool(self.compact_revision or (not self.is_etcd if automatic is None else automatic))

    @property
    def compacts_by_space(self) -> bool:
        """Whether history makes way for writes, as it does in esker by default."""
        if self.settings.auto_compaction is None:
            return not self.is_etcd
        return self.settings.reclaimable is not None

    def matters(self, size: int) -> bool:
        """Return whether this many bytes matter against the quota, whatever the file's size."""
        return size >= (LARGE_SHARE_IF_FULL if self.is_full else LARGE_SHARE) * self.quota


def counted(number: int, noun: str) -> str:
    """Format a count with its noun.

    >>> counted(1, "key"), counted(2000, "key")
    ('1 key', '2,000 keys')
    """
    return f"{number:,} {noun if number == 1 else noun + 's'}"
