"""The data types that the whole package shares: a key with its value, an event, a watch, and the
options and the result of a range read.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Any, ClassVar, NamedTuple

import msgspec

from esker.mvcc.steps import PAIR_BYTES

_EVENT_BYTES = 64
"""About how many bytes an event takes besides its keys and values: revisions, version, lease,
and the names of the fields.
"""


class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key with its value at one revision. A `lease` of 0 means that the key has no lease. After a
    delete only `key` and `mod_revision` are set.

    This is a struct with gc=False and not a NamedTuple. Python's garbage collector visits every
    NamedTuple, and an answer may hold a million pairs.
    """

    key: bytes
    value: Annotated[bytes, 5] = b""
    create_revision: Annotated[int, 2] = 0
    mod_revision: int = 0
    version: int = 0
    lease: Annotated[int, 6] = 0


def bytes_of(kvs: list[KeyValue]) -> int:
    """Return about how many bytes these pairs take in memory."""
    return PAIR_BYTES * len(kvs) + sum([len(kv.value) for kv in kvs])


class EventType(IntEnum):
    PUT = 0
    DELETE = 1


class Event(NamedTuple):
    """One change of one key. `prev_kv` is the pair before the change. It is None if the client
    did not ask for it, or if the key did not exist.
    """

    type: EventType
    kv: KeyValue
    prev_kv: KeyValue | None = None


def event_bytes(event: Event) -> int:
    """Return about how many bytes an event takes in memory and in an answer."""
    kv, prev = event.kv, event.prev_kv
    size = _EVENT_BYTES + len(kv.key) + len(kv.value)
    return size if prev is None else size + _EVENT_BYTES + len(prev.key) + len(prev.value)


class WatchOptions(NamedTuple):
    """The keys that a client wants to watch, and the events that it wants. The range [key,
    range_end) has the same meaning as in a range read. An empty key stands for b"\\0".
    """

    key: bytes
    range_end: bytes = b""
    start_rev: int = 0
    watch_id: int = 0
    no_put: bool = False
    no_delete: bool = False
    prev_kv: bool = False
    progress_notify: bool = False
    fragment: bool = False


class Notice:
    """Events for watchers. All watchers that get the same events share one notice.

    - `events`: all changes of one or more transactions that these watchers want, in order.
    - `revision`: the store's revision when the events were collected. It is sent in the header of
      the response.
    - `size`: about how many bytes the events take.
    - `encoded`: the encoded forms of this notice. A codec stores its result here, so that it need
      not encode the same events again for the next stream.
    """

    __slots__ = ("encoded", "events", "revision", "size")

    def __init__(self, revision: int, events: tuple[Event, ...], size: int) -> None:
        self.revision = revision
        self.events = events
        self.size = size
        self.encoded: dict[str, Any] = {}


class WatchMessage(msgspec.Struct, frozen=True, gc=False):
    """One message of a watch stream: events, an answer to a request, or progress.

    - `watch_id`: -1 when the response belongs to no watcher. Then it refuses a request, or it
      reports the progress of the whole stream.
    - `revision`: the revision for the header; 0 when the watcher was canceled because of a
      compaction.
    - `notice`: the events; None in all other messages.
    - `compact_revision`: set when the watcher was canceled because its history is compacted.
    - `fragment`: True when the next response continues the events of this one.
    - `events`: always empty. The codecs encode the events of `notice` once for all streams.
    """

    events: ClassVar[Sequence[Event]] = ()

    watch_id: int
    revision: int
    notice: Notice | None = None
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False


class SortOrder(IntEnum):
    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class RangeOptions(msgspec.Struct, frozen=True, gc=False):
    """The options of a range read. A revision <= 0 means the current revision, a limit <= 0
    means no limit, and a minimum or maximum of 0 means no bound.
    """

    revision: int = 0
    limit: int = 0
    sort_order: int = SortOrder.NONE
    sort_target: int = SortTarget.KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class RangeResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a range read. `revision` is the store's current revision, also for a read of
    the past.

    `count` is the number of keys in the range, without regard to the limit and the filters.
    """

    kvs: list[KeyValue]
    count: int
    more: bool
    revision: int
