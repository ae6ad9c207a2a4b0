"""Data types shared by the package: watches and range reads."""

from __future__ import annotations

from typing import Any, NamedTuple

from mypy_extensions import mypyc_attr

from esker.mvcc.pairs import Pairs, StoredEvent
from esker.protocol.kv import Event, SortOrder, SortTarget
from esker.protocol.value import Value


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

    def __init__(self, revision: int, events: list[StoredEvent], size: int) -> None:
        self.revision = revision
        self.events = events
        self.size = size
        self.encoded: dict[str, Any] = {}


@mypyc_attr(acyclic=True)
class WatchMessage(Value):
    """One message on a watch stream: events, a response to a request, or progress.

    - `watch_id`: -1 for a rejected request or for the progress of the whole stream.
    - `revision`: for the header; 0 if the watcher was canceled by a compaction.
    - `notice`: the events, or None if there are none.
    - `compact_revision`: set if the watcher was canceled by a compaction.
    - `fragment`: the events continue in the next response.
    """

    def __init__(
        self,
        watch_id: int,
        revision: int,
        notice: Notice | None = None,
        *,
        created: bool = False,
        canceled: bool = False,
        compact_revision: int = 0,
        cancel_reason: str = "",
        fragment: bool = False,
    ) -> None:
        self.watch_id, self.revision, self.notice = watch_id, revision, notice
        self.created, self.canceled, self.fragment = created, canceled, fragment
        self.compact_revision, self.cancel_reason = compact_revision, cancel_reason

    @property
    def events(self) -> list[Event]:
        """Always empty: the codecs encode `notice` once for all streams."""
        return []


@mypyc_attr(acyclic=True)
class RangeOptions(Value):
    """Options for a range read. A revision <= 0 means the current one, a limit <= 0 means no
    limit, and a minimum or maximum of 0 means unbounded.
    """

    def __init__(
        self,
        *,
        revision: int = 0,
        limit: int = 0,
        sort_order: int = SortOrder.NONE,
        sort_target: int = SortTarget.KEY,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
    ) -> None:
        self.revision, self.limit = revision, limit
        self.sort_order, self.sort_target = sort_order, sort_target
        self.keys_only, self.count_only = keys_only, count_only
        self.min_mod_revision, self.max_mod_revision = min_mod_revision, max_mod_revision
        self.min_create_revision = min_create_revision
        self.max_create_revision = max_create_revision


@mypyc_attr(acyclic=True)
class RangeResult(Value):
    """The result of a range read.

    `revision` is the store's current revision, even for a historical read. `count` is the number of
    keys in the range, ignoring the limit and filters.
    """

    def __init__(self, kvs: Pairs, count: int, more: bool, revision: int) -> None:
        self.kvs, self.count, self.more, self.revision = kvs, count, more, revision
