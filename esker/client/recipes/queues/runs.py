"""A run is a batch of jobs that one transaction has claimed, by moving them into one key.

So the ready jobs are always at the head of their list, and a job that succeeds costs no operation
of its own. A run whose owner's `live:` key is gone is an orphan, which any consumer can end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from esker.client import op
from esker.client.op import Operation
from esker.client.recipes.queues.layout import RUNNING, WAITING, Layout, Record, Stored, end_of
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue
from esker.protocol.messages import Compare, CompareResult, CompareTarget, TxnRequest

JOBS_MAX = 48
"""Ending all of a run's jobs takes up to two operations each, and a transaction may have 128."""
BYTES_MAX = 256 << 10
"""Of payloads in one run, unless it has only one job."""
_SUCCESSOR_BYTES_MAX = 64 << 10
ERROR_CHARACTERS_MAX = 4000
WORKER_LOST = "its worker has died, or was cut off from the cluster"

_decode_jobs = msgspec.msgpack.Decoder(list[Stored]).decode
_decode_positions = msgspec.msgpack.Decoder(set[int]).decode


class Done(NamedTuple):
    operations: Sequence[Operation]


class Requeue(NamedTuple):
    """The job waits again for `delay` seconds, with a new record."""

    record: Record
    delay: float = 0


class Bury(NamedTuple):
    record: Record


Outcome = Done | Requeue | Bury


def after_failure(record: Record, error: str, *, is_crash: bool = False) -> Record:
    """The end of a traceback says the most."""
    text = error[-ERROR_CHARACTERS_MAX:].encode(errors="backslashreplace").decode()
    crashes = record.crashes + 1 if is_crash else 0
    return replace(record, attempts=record.attempts + 1, crashes=crashes, error=text)


def fitting(jobs: Iterable[Stored], count: int) -> list[Stored]:
    """Return the first of these jobs that can share a transaction."""
    chosen: dict[bytes, Stored] = {}
    size = 0
    for job in jobs:
        size += len(job.data) + 3 * len(job.place)
        is_full = len(chosen) >= min(count, JOBS_MAX) or (chosen and size > BYTES_MAX)
        if is_full or job.id in chosen:  # Dead letters can share an ID.
            break
        chosen[job.id] = job
    return list(chosen.values())


@dataclass(eq=False)
class Run:
    """`name` is the end of its keys, and `revision` has created it.

    - `settled`: the positions of the jobs that have ended, which took `settled_version` writes.
    - `has_stops`: some of those have a `stop:` key.
    """

    layout: Layout
    name: bytes
    jobs: list[Stored]
    records: list[Record]
    revision: int = 0
    settled: set[int] = field(default_factory=set)
    settled_version: int = 0
    has_stops: bool = False

    @classmethod
    def new(cls, layout: Layout, owner: bytes, number: int, jobs: list[Stored]) -> Run:
        """It ends with the first job that has to run alone, since the rest could not start."""
        records = []
        for job in jobs:
            records.append(job.record)
            if records[-1].crashes:
                break
        name = b"%b:%x:%d" % (owner, number, len(records))
        return cls(layout, name, jobs[: len(records)], records)

    @classmethod
    def read(cls, layout: Layout, pair: KeyValue, settled: KeyValue | None) -> Run:
        name, jobs = pair.key[len(layout.run) :], _decode_jobs(pair.value)
        records, version = [job.record for job in jobs], settled.version if settled else 0
        positions = positions_in(settled)
        return cls(layout, name, jobs, records, pair.create_revision, positions, version, True)

    @property
    def key(self) -> bytes:
        return self.layout.run + self.name

    def stop_key(self, position: int) -> bytes:
        return b"%b%b:%d" % (self.layout.stop, self.name, position)

    def unsettled(self) -> list[int]:
        return [position for position in range(len(self.jobs)) if position not in self.settled]

    def unchanged(self) -> list[Compare]:
        settled = self.layout.settled + self.name
        return [
            op.create_revision(self.key) == self.revision,
            op.version(settled) == self.settled_version,
        ]

    def claiming(self, listed_at: int) -> TxnRequest:
        """The jobs must be neighbors in a listing at that revision. The claim fails if one is gone,
        or if another has been put among them or ahead of them since.
        """
        layout = self.layout
        keys = [layout.ready + job.place for job in self.jobs]
        end = keys[-1] + b"\0"
        none_newer = replace(op.mod_revision(layout.ready) < listed_at + 1, range_end=end)
        exist = [
            Compare(CompareResult.GREATER, CompareTarget.CREATE, key, create_revision=0)
            for key in keys
        ]
        named = (
            job for job, record in zip(self.jobs, self.records, strict=True) if record.is_named
        )
        return op.txn(
            when=[none_newer, *exist],
            then=[
                op.delete(keys[0], end),
                op.put(self.key, msgspec.msgpack.encode(self.jobs)),
                *(op.put(layout.marker + job.id, RUNNING) for job in named),
            ],
        )

    def settling(self, positions: Sequence[int], stopped: Sequence[int]) -> list[Operation]:
        """Record that these jobs end. The `stopped` ones may still have writes on their way."""
        layout, settled = self.layout, sorted({*self.settled, *positions})
        if len(settled) < len(self.jobs):
            stops = (op.put(self.stop_key(position), b"") for position in stopped)
            return [op.put(layout.settled + self.name, msgspec.msgpack.encode(settled)), *stops]
        operations: list[Operation] = [op.delete(self.key)]
        if self.settled:
            operations.append(op.delete(layout.settled + self.name))
        if self.has_stops:
            stops_prefix = layout.stop + self.name + b":"
            operations.append(op.delete(stops_prefix, end_of(stops_prefix)))
        return operations


def start_key(layout: Layout, name: bytes) -> bytes:
    return b"%b%b:go" % (layout.stop, name)


def owner_and_size(layout: Layout, key: bytes) -> tuple[bytes, int]:
    owner, _, size = key[len(layout.run) :].split(b":")
    return owner, int(size)


def positions_in(settled: KeyValue | None) -> set[int]:
    return _decode_positions(settled.value) if settled else set()


def successor_value(job: Stored, due: int) -> bytes:
    return msgspec.msgpack.encode((job, due))


def read_successor(value: bytes) -> tuple[Stored, int]:
    return msgspec.msgpack.decode(value, type=tuple[Stored, int])


def requeuing(layout: Layout, job: Stored, outcome: Requeue) -> list[Operation]:
    """Even without a delay, it goes to `later:`, so a quota on `ready:` cannot keep it claimed."""
    due = seams.clock.time_ns() + int(outcome.delay * 1e9) if outcome.delay else 0
    operations: list[Operation] = [layout.put_later(job.with_record(outcome.record), due)]
    if outcome.record.is_named:
        operations.append(op.put(layout.marker + job.id, WAITING))
    return operations


def burying(layout: Layout, job: Stored, record: Record) -> Operation:
    letter = Record(record.value, error=record.error, attempts_made=record.attempts)
    return layout.dead.put_ready(job.with_record(letter, time=seams.clock.time_ns()))


def passing_on(
    layout: Layout, job: Stored, operations: Sequence[Operation], successor: KeyValue | None
) -> list[Operation]:
    """Return `operations`, and those that hand the ID of a job that has ended to its successor.

    That may be among the operations, as a `put_op` that would still see this job running. A large
    successor may not fit into one request with them. An empty job then stays behind to move it.
    """
    marker = layout.marker + job.id
    is_free = [op.missing(marker)]
    own = [each for each in operations if isinstance(each, TxnRequest) and each.compare == is_free]
    rest = [each for each in operations if each not in own]
    if rest and successor is not None and len(successor.value) > _SUCCESSOR_BYTES_MAX:
        return [*rest, *requeuing(layout, job, Requeue(Record(b"", is_named=True, has_ended=True)))]
    if successor is not None:
        waiting = layout.put_later(*read_successor(successor.value))
        return [*rest, waiting, op.put(marker, WAITING), op.delete(successor.key)]
    return [*rest, TxnRequest([], own[0].success, []) if own else op.delete(marker)]
