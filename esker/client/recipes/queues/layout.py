"""The keys of a queue, and their values. For the queue `mail`:

    mail/ready:PLACE           a job that can be claimed. Key order is queue order
    mail/later:DUE:PLACE       one that a consumer moves there once it is due
    mail/run:OWNER:N:SIZE      a batch of claimed jobs, which have moved into its value
    mail/settled:OWNER:N:SIZE  the positions of those that have ended, while others still run
    mail/stop:OWNER:N:SIZE:I   fences off the late writes of one that has failed
    mail/stop:OWNER:N:SIZE:go  its last job has lost a worker before, and has now started
    mail/live:OWNER            a consumer's host and process, on its lease
    mail/idle:REVISION         its place in the line of idle consumers, on the same lease
    mail/id:ID                 exists while a job with an ID of the caller's choice waits or runs
    mail/then:ID               the job that follows a running one with the same ID
    mail/dead/...              the dead letters, which are another queue

A *place* is the priority, the time of the put, the form of the value, a colon and the job's ID.
Times are hexadecimal nanoseconds of Unix time.

Release 0.3 stored `mail/job:TIME:ID`, with a `lock:` and an `attempts:` key beside it. Consumers
move such a job to `ready:` once it has no lock, whose lease may be the delay of a retry.
"""

from __future__ import annotations

import threading
from typing import NamedTuple

import msgspec

from esker.client import op
from esker.client.runtime import seams
from esker.protocol.messages import PutRequest, RangeRequest

PRIORITY_MAX = 100
RUNNING, WAITING = b"running", b""
"""The values of an `id:` key."""
JOB_BYTES_MAX = 1 << 20
"""Well below a member's limit for a request, so that a transaction can move any job."""

_PLAIN, _PLAIN_NAMED, _RECORD = b"a", b"n", b"r"
"""The forms: a new job's value is its bare payload, and that of any other a `Record`."""
_TIME, _FORM, _ID = slice(2, 18), slice(18, 19), slice(20, None)

_last = threading.local()


class Record(msgspec.Struct, omit_defaults=True, gc=False):
    """A job's payload and its past.

    - `is_named`: it has an `id:` key.
    - `attempts`: those that have ended. A dead letter has them in `attempts_made`, and starts anew.
    - `crashes`: how many of the last attempts have ended with the loss of their worker.
    - `has_ended`: nothing is left to do but to pass its ID on.
    """

    value: bytes
    is_named: bool = False
    attempts: int = 0
    crashes: int = 0
    error: str = ""
    attempts_made: int = 0
    has_ended: bool = False


_decode_record = msgspec.msgpack.Decoder(Record).decode


class Stored(NamedTuple):
    """A job as the cluster has it."""

    place: bytes
    data: bytes

    @classmethod
    def new(cls, job_id: bytes, value: bytes, *, priority: int, is_named: bool, due: int) -> Stored:
        """A thread's places ascend, even if the clock does not."""
        _last.time = max(seams.clock.time_ns(), getattr(_last, "time", 0) + 1)
        form = _PLAIN_NAMED if is_named else _PLAIN
        time = max(_last.time, due)
        return cls(b"%02x%016x%b:%b" % (PRIORITY_MAX - priority, time, form, job_id), value)

    @classmethod
    def of_old_release(cls, place: bytes, value: bytes) -> Stored:
        return cls(b"%02x%b%b%b" % (PRIORITY_MAX, place[:16], _PLAIN_NAMED, place[16:]), value)

    @property
    def id(self) -> bytes:
        return self.place[_ID]

    @property
    def priority(self) -> int:
        return PRIORITY_MAX - int(self.place[:2], 16)

    @property
    def time(self) -> int:
        return int(self.place[_TIME], 16)

    @property
    def record(self) -> Record:
        form = self.place[_FORM]
        if form == _RECORD:
            return _decode_record(self.data)
        return Record(self.data, form == _PLAIN_NAMED)

    def with_record(self, record: Record, *, time: int | None = None) -> Stored:
        head = self.place[: _TIME.stop] if time is None else b"%b%016x" % (self.place[:2], time)
        return Stored(b"%b%b:%b" % (head, _RECORD, self.id), msgspec.msgpack.encode(record))


class Layout:
    """The prefixes of one queue's keys. A consumer at the head of the line watches those from
    `idle` to `ready`, so the ones that it does not need sort outside of that range.
    """

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.marker, self.idle = name + b"/id:", name + b"/idle:"
        self.later, self.live, self.ready = name + b"/later:", name + b"/live:", name + b"/ready:"
        self.run, self.settled, self.stop = name + b"/run:", name + b"/settled:", name + b"/stop:"
        self.then = name + b"/then:"
        self.old_job, self.old_lock = name + b"/job:", name + b"/lock:"
        self.old_attempts = name + b"/attempts:"

    @property
    def dead(self) -> Layout:
        return Layout(self.name + b"/dead")

    def put_ready(self, job: Stored) -> PutRequest:
        return PutRequest(self.ready + job.place, job.data)

    def put_later(self, job: Stored, due: int) -> PutRequest:
        return PutRequest(self.later_at(due) + job.place, job.data)

    def later_at(self, due: int) -> bytes:
        return b"%b%016x:" % (self.later, due)

    def parse_later(self, key: bytes) -> tuple[int, bytes]:
        """Return the due time and the place."""
        due, _, place = key[len(self.later) :].partition(b":")
        return int(due, 16), place


def end_of(prefix: bytes) -> bytes:
    return op.key_range(prefix, prefix=True)[1]


def count_of(prefix: bytes, end: bytes = b"") -> RangeRequest:
    return RangeRequest(prefix, end or end_of(prefix), count_only=True)


def keys_of(prefix: bytes, end: bytes = b"", limit: int = 0) -> RangeRequest:
    return RangeRequest(prefix, end or end_of(prefix), limit, keys_only=True)
