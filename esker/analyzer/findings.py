"""The result of judging a part of a database, and the facts that every judgment needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

import msgspec

NEAR_QUOTA_SHARE = 0.8
NO_ACTION = "No action is needed."
DELETE_OR_RAISE = "Delete what is not needed, or raise the quota."


class Cause(Enum):
    """The ways in which a database fills up. The values appear in machine-readable output."""

    UNCHANGED = "rewritten-unchanged"
    REORDERED = "rewritten-in-another-order"
    FIGHT = "writers-overwrite-each-other"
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
    - `normal`: it accounts for bytes, but needs no attention.
    - `writes`: its puts and deletes, from revision `first` to `last`. 0 if it is not about keys.
    """

    cause: Cause
    text: str
    remedy: str
    evidence: Sequence[str] = ()
    normal: bool = False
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

    `limited_prefixes` have a quota.
    """

    quota: int | None = None
    auto_compaction: bool | None = None
    limited_prefixes: tuple[str, ...] = ()


class FileFacts(msgspec.Struct):
    """What a database holds other than keys.

    - `file`, `used`: bytes in all pages, and in the pages that are not free.
    - `other_tables`: the part of `used` outside the key table; `lease_table` is a part of that.
    - `compact_revision`: the revision of the last compaction; 0 if there was none.
    - `leases`: TTL in seconds by lease ID. `used_leases` are those that have keys.
    - `alarms`: the names of the active alarms.
    """

    file: int
    used: int
    first_revision: int
    last_revision: int
    compact_revision: int
    leases: Mapping[int, int]
    other_tables: int = 0
    lease_table: int = 0
    alarms: Sequence[str] = ()
    is_etcd: bool = False
    used_leases: set[int] = set()
    settings: Settings = Settings()

    @property
    def quota_usage(self) -> int:
        """The bytes that count against the quota: etcd counts free pages too; esker does not."""
        return self.file if self.is_etcd else self.used

    @property
    def is_full(self) -> bool:
        """Whether the database is near its quota, or has exceeded it."""
        quota = self.settings.quota
        is_near = quota is not None and self.quota_usage >= NEAR_QUOTA_SHARE * quota
        return is_near or "NOSPACE" in self.alarms


def counted(number: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun.

    >>> counted(1, "key"), counted(2000, "key")
    ('1 key', '2,000 keys')
    """
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"
