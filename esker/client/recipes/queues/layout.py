"""The keys of a queue. For the queue `mail`, a job has these:

    mail/payload:NAME             its payload, which is written once and never moves
    mail/record:NAME              its attempts and its location, once it has been moved

It is also in exactly one of these places:

    mail/list:ready:PLACE         it can be claimed. Key order is queue order
    mail/list:later:PLACE         it can be claimed once the time in its place has come
    mail/list:lost:PLACE          it has lost its worker, and may have been the cause
    mail/next:ID                  it waits until an earlier job with its ID has ended
    mail/claimed:OWNER:N:SIZE     it is in this run, unless that has an `ended:` key for it
    mail/dead/list:...            it is a dead letter. Those are another queue

The other keys are:

    mail/id:ID, mail/running:ID   a job with an ID of the caller's choice waits, or is in this run
    mail/result:ID                a job that has ended, if it is kept. The key expires
    mail/ended:OWNER:N:SIZE:I     job I has left its run, or is asked to. This fences its writes
    mail/claimed:OWNER:draining:0 this consumer is shutting down, so its end is not a crash
    mail/live:OWNER               a consumer's host and process, on its lease
    mail/idle:REVISION            its place in the line of idle consumers, on the same lease

A NAME is the job's ID, `#`, a token that tells jobs with that ID apart, and the payload's size. A
PLACE is the priority, a time, a digit of flags, `:` and the name. Numbers are hexadecimal, and
times are nanoseconds of Unix time.
"""

from __future__ import annotations

import threading
from functools import cached_property
from typing import NamedTuple

from esker.client import op
from esker.client.runtime import seams
from esker.protocol.messages import RangeRequest

PRIORITY_MAX = 100
JOB_BYTES_MAX = 1 << 20
"""This leaves room for other writes in a request, for which a member allows 1.5 MiB."""
READY, LATER, LOST = b"ready:", b"later:", b"lost:"
REMOVED = b"removed"
"""The value of an `ended:` key that asks the consumer to stop the job and delete it."""

_NAME_START = 20
_SIZE_DIGITS = 6
_IS_NAMED, _HAS_RECORD = 1, 2

_last = threading.local()


def ascending_time() -> int:
    """Return the time. Within a thread it ascends, even if the clock does not."""
    time = _last.time = max(seams.clock.time_ns(), getattr(_last, "time", 0) + 1)
    return time


def name_of(job_id: bytes, token: bytes, size: int) -> bytes:
    return b"%b#%b%0*x" % (job_id, token, _SIZE_DIGITS, size)


def id_in(name: bytes) -> bytes:
    return name.rpartition(b"#")[0]


def size_in(name: bytes) -> int:
    return int(name[-_SIZE_DIGITS:], 16)


class Entry(NamedTuple):
    """A job in one of the lists `READY`, `LATER` and `LOST`. Entries sort in queue order."""

    place: bytes
    list: bytes

    @classmethod
    def of(
        cls, kind: bytes, name: bytes, *, priority: int, time: int, is_named: bool, has_record: bool
    ) -> Entry:
        flags = _IS_NAMED * is_named + _HAS_RECORD * has_record
        return cls(b"%02x%016x%d:%b" % (PRIORITY_MAX - priority, time, flags, name), kind)

    @property
    def priority(self) -> int:
        return PRIORITY_MAX - int(self.place[:2], 16)

    @property
    def time(self) -> int:
        """When the job was put, or when it is due."""
        return int(self.place[2:18], 16)

    @property
    def is_named(self) -> bool:
        """Whether it holds its ID, so that no other job with that ID can wait or run."""
        return bool(self.place[18] & _IS_NAMED)

    @property
    def has_record(self) -> bool:
        return bool(self.place[18] & _HAS_RECORD)

    @property
    def name(self) -> bytes:
        return self.place[_NAME_START:]

    @property
    def id(self) -> bytes:
        return id_in(self.name)


class Layout:
    """The prefixes of one queue's keys.

    A queue shares `payload` and `record` with its dead letters, so one quota can bound both. The
    first idle consumer watches the keys from `idle` to `live`, so those it does not need sort
    outside of that range.
    """

    def __init__(self, name: bytes) -> None:
        root = name
        while root.endswith(b"/dead"):
            root = root.removesuffix(b"/dead")
        self.name = name
        self.payload = root + b"/payload:"
        self.record = root + b"/record:"
        self.result = root + b"/result:"
        self.lists = name + b"/list:"
        self.claimed = name + b"/claimed:"
        self.ended = name + b"/ended:"
        self.waiting = name + b"/id:"
        self.running = name + b"/running:"
        self.next = name + b"/next:"
        self.idle = name + b"/idle:"
        self.live = name + b"/live:"
        self._relative_lists = self.lists[len(root) :]

    @cached_property
    def dead(self) -> Layout:
        return Layout(self.name + b"/dead")

    def key_of(self, entry: Entry) -> bytes:
        return self.lists + entry.list + entry.place

    def entry_at(self, key: bytes) -> Entry:
        end = key.index(b":", len(self.lists)) + 1
        return Entry(key[end:], key[len(self.lists) : end])

    def location_of(self, entry: Entry) -> bytes:
        """Return an entry's key without the job's name, and without the queue's, which depends on
        the client's namespace.
        """
        return self._relative_lists + entry.list + entry.place[:_NAME_START]

    def entry_in(self, location: bytes, name: bytes) -> Entry | None:
        """Undo `location_of`. Return None if the location is in another queue."""
        if not location.startswith(self._relative_lists):
            return None
        return self.entry_at(self.lists + location[len(self._relative_lists) :] + name)

    def draining_key(self, owner: bytes) -> bytes:
        return self.claimed + owner + b":draining:0"

    def owner_and_size(self, claimed_key: bytes) -> tuple[bytes, int]:
        owner, _, size = claimed_key[len(self.claimed) :].split(b":")
        return owner, int(size)


def end_of(prefix: bytes) -> bytes:
    return op.key_range(prefix, prefix=True)[1]


def count_of(prefix: bytes, end: bytes = b"") -> RangeRequest:
    return RangeRequest(prefix, end or end_of(prefix), count_only=True)


def keys_of(prefix: bytes, end: bytes = b"", limit: int = 0) -> RangeRequest:
    return RangeRequest(prefix, end or end_of(prefix), limit, keys_only=True)
