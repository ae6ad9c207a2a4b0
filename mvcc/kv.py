"""Data types shared by the package: watches and range reads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

import msgspec

from esker.protocol.kv import Event, KeyValue, SortOrder, SortTarget

_EVENT_BYTES = 64
"""An event's approximate size without keys and values: revisions, version, lease, field names."""


def event_bytes(event: Event) -> int:
    """Estimate an event's size in memory and in a response."""
    kv, prev = event.kv, event.prev_kv
    size = _EVENT_BYTES + len(kv.key) + len(kv.value)
    return size if prev is None else size + _EVENT_BYTES + len(prev.key) + len(prev.value)


class WatchOptions(NamedTuple):
    """The keys and event types to watch. [key, range_end) is interpreted as in a range read, and
    an empty key means b"\\0".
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
    """A list of events, shared by all watchers that receive exactly these events.

    - `events`: the matching changes of one or more whole transactions, in order.
    - `revision`: the store's revision when they were collected, sent in the response header.
    - `size`: their approximate size in bytes.
    - `encoded`: a cache for codecs, so that the events are encoded once for all streams.
    """

    __slots__ = ("encoded", "events", "revision", "size")

    def __init__(self, revision: int, events: tuple[Event, ...], size: int) -> None:
        self.revision = revision
        self.events = events
        self.size = size
        self.encoded: dict[str, Any] = {}


class WatchMessage(msgspec.Struct, frozen=True, gc=False):
    """One message on a watch stream: events, a response to a request, or progress.

    - `watch_id`: -1 for a rejected request or for the progress of the whole stream.
    - `revision`: for the header; 0 if the watcher was canceled by a compaction.
    - `notice`: the events, or None if there are none.
    - `compact_revision`: set if the watcher was canceled by a compaction.
    - `fragment`: the events continue in the next response.
    - `events`: always empty; the codecs encode `notice` once for all streams.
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


class RangeOptions(msgspec.Struct, frozen=True, gc=False):
    """Options for a range read. A revision <= 0 means the current one, a limit <= 0 means no
    limit, and a minimum or maximum of 0 means unbounded.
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
    """The result of a range read.

    `revision` is the store's current revision, even for a historical read. `count` is the number of
    keys in the range, ignoring the limit and filters.
    """

    kvs: Sequence[KeyValue]
    count: int
    more: bool
    revision: int
