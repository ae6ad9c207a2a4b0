"""The transactions that add, claim and end jobs.

A claim replaces the entries of several jobs with one key, their run. So the head of a list always
has jobs that can be claimed, and a payload is sent only by its producer and to its handler.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from esker.client import op
from esker.client.op import Operation
from esker.client.recipes.queues import outcomes
from esker.client.recipes.queues.layout import READY, Entry, Layout, end_of, size_in
from esker.client.recipes.queues.outcomes import Delete, Move, Outcome
from esker.client.recipes.queues.records import (
    NO_RECORD,
    AttemptInfo,
    Payload,
    Record,
    Stored,
    pack,
    unpack,
)
from esker.protocol.kv import KeyValue
from esker.protocol.messages import (
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

JOBS_MAX = 32
"""How many jobs one transaction claims, and how many it ends."""
_OPERATIONS_MAX = 40
"""A member allows 128 operations along each path through nested transactions. Ours have three
levels of this size, which leaves a few for the fences and the receipt.
"""
_READ_BYTES_MAX, _WRITE_BYTES_MAX = 4 << 20, 256 << 10

_encode = msgspec.msgpack.encode
_decode_payload = msgspec.msgpack.Decoder(Payload).decode
decode_entry = msgspec.msgpack.Decoder(Entry).decode


class Claiming(msgspec.Struct, array_like=True):
    """The value of a run's key. With `is_isolated`, each job runs in a process of its own."""

    entries: list[Entry]
    worker: str
    started: datetime
    is_isolated: bool


class Run:
    """The jobs that one transaction has claimed.

    - `name`: the end of its key, which was created at `revision`.
    - `ended`: how many of the jobs have left it.
    - `span`: a range that has their payloads and no others, if there is one. One operation then
      reads them all, and one deletes them.
    """

    def __init__(self, layout: Layout, name: bytes, value: Claiming, revision: int = 0) -> None:
        self.name, self.value, self.revision = name, value, revision
        self.key = layout.claimed + name
        self.ended_prefix = layout.ended + name + b":"
        self.attempt = AttemptInfo(value.worker, value.started)
        self.ended = 0
        self.span: tuple[bytes, bytes] | None = None


@dataclass(eq=False, slots=True)
class Held:
    """A claimed job.

    - `is_removed`: someone has asked for it to be stopped and deleted.
    - `outcome`: what becomes of it. Until its handler has ended, it would be given back.
    - `successor`: the job that waits for its ID, as far as is known.
    - `lease`: that of its result.
    - `is_solo`: a transaction with its outcome was rejected, so the next one has nothing else.
    """

    run: Run
    position: int
    job: Stored
    outcome: Outcome
    is_removed: bool = False
    successor: Entry | None = None
    lease: int = 0
    is_solo: bool = False

    @property
    def ended_key(self) -> bytes:
        return b"%b%d" % (self.run.ended_prefix, self.position)


def nested(operations: Sequence[Operation], limit: int = _OPERATIONS_MAX) -> Sequence[Operation]:
    """Return at most `limit` operations that do the same, by nesting them if there are more."""
    if len(operations) <= limit:
        return operations
    starts = range(0, len(operations), _OPERATIONS_MAX)
    return [op.txn(then=operations[start : start + _OPERATIONS_MAX]) for start in starts]


def pages_in(responses: Iterable[object]) -> Iterator[RangeResponse]:
    """Yield the responses to all reads, nested or not, in order."""
    for response in responses:
        if isinstance(response, RangeResponse):
            yield response
        elif isinstance(response, TxnResponse):
            yield from pages_in(response.responses)


def unchanged_since(start: bytes, end: bytes, revision: int) -> Compare:
    """The condition that no key in a range has been written after `revision`."""
    return Compare(
        CompareResult.LESS, CompareTarget.MOD, start, mod_revision=revision + 1, range_end=end
    )


# -- adding and reading jobs


def adding(layout: Layout, job: Stored) -> TxnRequest:
    """A named job is refused while one with its ID waits, and follows one that runs."""
    entry = job.entry
    if not entry.is_named:
        return op.txn(then=putting(layout, job))
    placing = op.txn(
        when=[op.missing(layout.running + entry.id)],
        then=listing(layout, entry),
        otherwise=[following(layout, entry)],
    )
    return op.txn(when=_none_waits(layout, entry.id), then=[putting_payload(layout, job), placing])


def putting(layout: Layout, job: Stored) -> list[Operation]:
    return [putting_payload(layout, job), *listing(layout, job.entry)]


def _none_waits(layout: Layout, job_id: bytes) -> list[Compare]:
    return [op.missing(layout.waiting + job_id), op.missing(layout.next + job_id)]


def putting_payload(layout: Layout, job: Stored) -> PutRequest:
    return PutRequest(layout.payload + job.entry.name, _encode(job.payload))


def putting_record(layout: Layout, entry: Entry, record: Record) -> PutRequest:
    located = replace(record, location=layout.location_of(entry))
    return PutRequest(layout.record + entry.name, pack(located))


def listing(layout: Layout, entry: Entry) -> list[Operation]:
    operations: list[Operation] = [PutRequest(layout.key_of(entry))]
    if entry.is_named:
        operations.append(PutRequest(layout.waiting + entry.id))
    return operations


def following(layout: Layout, entry: Entry) -> PutRequest:
    return PutRequest(layout.next + entry.id, _encode(entry))


def fitting(entries: Iterable[Entry], count: int = JOBS_MAX) -> list[Entry]:
    """Return the first of these jobs, as many as one transaction can claim or read."""
    chosen: dict[bytes, Entry] = {}
    size, count = 0, min(count, JOBS_MAX)
    for entry in entries:
        size += size_in(entry.place)
        unique = entry.id if entry.is_named else entry.place  # No key may be written twice.
        if len(chosen) >= count or unique in chosen or (chosen and size > _READ_BYTES_MAX):
            break
        chosen[unique] = entry
    return list(chosen.values())


def loading(layout: Layout, entries: Iterable[Entry]) -> list[Operation]:
    """Return the reads whose responses `loaded` takes."""
    reads: list[Operation] = []
    for entry in entries:
        reads.append(RangeRequest(layout.payload + entry.name))
        if entry.has_record:
            reads.append(RangeRequest(layout.record + entry.name))
    return reads


def loaded(entries: Iterable[Entry], pages: Iterator[RangeResponse]) -> list[Stored | None]:
    """A job is None if it has no payload."""
    jobs: list[Stored | None] = []
    for entry in entries:
        payloads = next(pages).kvs
        records = next(pages).kvs if entry.has_record else ()
        record = unpack(records[0].value, Record) if records else NO_RECORD
        jobs.append(Stored(entry, _decode_payload(payloads[0].value), record) if payloads else None)
    return jobs


# -- claiming jobs


def claiming(layout: Layout, run: Run, listed_at: int) -> TxnRequest:
    """Claim and read the jobs, which were listed at a revision.

    This fails if one of them is gone, or if a ready job has been put among them or ahead of them
    since. So ready ones are still neighbors, and one operation can delete their entries.
    """
    entries, ready = run.value.entries, layout.lists + READY
    keys, span = [layout.key_of(entry) for entry in entries], _likely_span(layout, entries)
    exist = [Compare(CompareResult.GREATER, CompareTarget.CREATE, key) for key in keys]
    none_newer = unchanged_since(ready, ready + entries[-1].place, listed_at)
    writes: list[Operation] = [PutRequest(run.key, _encode(run.value))]
    if span and entries[0].list == READY:
        writes.append(DeleteRangeRequest(keys[0], keys[-1] + b"\0"))
    else:
        writes += map(DeleteRangeRequest, keys)
    for job_id in (entry.id for entry in entries if entry.is_named):
        writes.append(DeleteRangeRequest(layout.waiting + job_id))
        writes.append(PutRequest(layout.running + job_id, run.name))
    reads = [RangeRequest(*span, len(entries))] if span else loading(layout, entries)
    return op.txn(when=[none_newer, *exist], then=nested([*writes, *reads]))


def _likely_span(layout: Layout, entries: Sequence[Entry]) -> tuple[bytes, bytes] | None:
    """The payloads of unnamed jobs that have never moved are in the order of their entries."""
    first, last = entries[0], entries[-1]
    if first is last or first.priority != last.priority:
        return None
    if any(entry.is_named or entry.has_record or entry.list != first.list for entry in entries):
        return None
    return layout.payload + first.name, layout.payload + last.name + b"\0"


def claimed(layout: Layout, run: Run, pages: Iterator[RangeResponse]) -> list[Held] | None:
    """Take the responses to `claiming`. Return None if it has read other jobs' payloads."""
    entries = run.value.entries
    if (span := _likely_span(layout, entries)) is None:
        return holding(run, loaded(entries, pages))
    pairs = next(pages).kvs
    if [pair.key for pair in pairs] != [layout.payload + entry.name for entry in entries]:
        return None
    run.span = span
    payloads = (_decode_payload(pair.value) for pair in pairs)
    return holding(run, map(Stored, entries, payloads))


def holding(run: Run, stored: Iterable[Stored | None]) -> list[Held]:
    """A job whose payload was deleted counts as removed."""
    jobs = []
    for position, job in enumerate(stored):
        if job is None:
            empty = Stored(run.value.entries[position], Payload(b""))
            jobs.append(Held(run, position, empty, outcomes.removed(empty), is_removed=True))
        else:
            jobs.append(Held(run, position, job, outcomes.given_back(job)))
    return jobs


# -- ending jobs


def moving(layout: Layout, move: Move) -> list[Operation]:
    target = layout.dead if move.is_burial else layout
    if move.record is None:
        return listing(target, move.entry)
    return [*listing(target, move.entry), putting_record(target, move.entry, move.record)]


def deleting(layout: Layout, job: Stored, outcome: Delete, lease: int) -> list[Operation]:
    payload = DeleteRangeRequest(layout.payload + job.entry.name)
    return [payload, *_deleting_rest(layout, job, outcome, lease)]


def _deleting_rest(layout: Layout, job: Stored, outcome: Delete, lease: int) -> list[Operation]:
    operations: list[Operation] = []
    if job.entry.has_record:
        operations.append(DeleteRangeRequest(layout.record + job.entry.name))
    if outcome.keep:
        operations.append(PutRequest(layout.result + job.entry.id, pack(outcome.info(job)), lease))
    return operations


def promoting(layout: Layout, successor: Entry) -> list[Operation]:
    return [op.delete(layout.next + successor.id), *listing(layout, successor)]


def has_successor(layout: Layout, job_id: bytes, successor: Entry | None) -> Compare:
    key = layout.next + job_id
    return op.value(key) == _encode(successor) if successor else op.missing(key)


def is_shareable(held: Held) -> bool:
    """Whether a job can end in a transaction that also ends and claims others.

    All conditions are checked before any operation, so one in `on_done` would miss their writes.
    """
    if held.is_solo or isinstance(held.outcome, Move):
        return not held.is_solo
    return not any(map(_is_conditional, held.outcome.operations))


def _is_conditional(operation: Operation) -> bool:
    if not isinstance(operation, TxnRequest):
        return False
    return bool(operation.compare) or any(each.request_txn for each in operation.success)


def next_batch(jobs: Iterable[Held]) -> list[Held]:
    """Return the first of these jobs, as many as one transaction can end."""
    batch: list[Held] = []
    size = 0
    for held in jobs:
        if not is_shareable(held):
            return batch or [held]
        size += _size_of(held)
        if len(batch) == JOBS_MAX or (batch and size > _WRITE_BYTES_MAX):
            break
        batch.append(held)
    return batch


def _size_of(held: Held) -> int:
    """Return roughly how many bytes a job's outcome writes, besides its keys."""
    outcome, job = held.outcome, held.job
    if isinstance(outcome, Move):
        return len(_encode(outcome.record))
    size = len(_encode(outcome.operations)) if outcome.operations else 0
    if outcome.keep:
        size += len(job.payload.value) + len(outcome.result) + len(_encode(job.record))
    return size


class Ending(NamedTuple):
    """The parts of a transaction that ends jobs. If it fails, `learn` takes its responses."""

    when: list[Compare]
    then: Sequence[Operation]
    otherwise: list[RangeRequest]


def ending(layout: Layout, owner: bytes, jobs: Sequence[Held], known_at: int) -> Ending:
    """It fails if one of the owner's jobs has been ended or removed by someone else since the
    revision `known_at`, if a job that frees its ID has an unknown successor, or if a payload has
    been put into a span that it deletes.
    """
    marks = RangeRequest(layout.ended + owner + b":", layout.ended + owner + b";")
    when, otherwise = [unchanged_since(marks.key, marks.range_end, known_at)], [marks]
    then: list[Operation] = []
    by_run: dict[Run, list[Held]] = {}
    for held in jobs:
        by_run.setdefault(held.run, []).append(held)
    # The payloads go first, so that a span cannot take one with it that an `on_done` puts.
    for run, leaving in by_run.items():
        deleted = [held.job.entry for held in leaving if isinstance(held.outcome, Delete)]
        if run.span and len(deleted) == len(run.value.entries):
            when.append(unchanged_since(*run.span, run.revision))
            then.append(DeleteRangeRequest(*run.span))
        else:
            then += (DeleteRangeRequest(layout.payload + entry.name) for entry in deleted)
    for held in jobs:
        then += _applying_outcome(layout, held)
        if _frees_id(held):
            when.append(has_successor(layout, held.job.entry.id, held.successor))
            otherwise.append(op.get(layout.next + held.job.entry.id))
    for run, leaving in by_run.items():
        then += _leaving_run(run, leaving)
        if leaving[0].is_solo:  # etcd may have applied the transaction that it has rejected.
            when.append(op.exists(run.key))
    return Ending(when, nested(then), otherwise)


def learn(jobs: Sequence[Held], responses: Iterable[object]) -> tuple[Sequence[KeyValue], bool]:
    """After `ending` has failed, update the jobs' successors, and forget their spans. Return the
    owner's `ended:` keys, and whether the jobs would now be ended differently.
    """
    marks, *successors = pages_in(responses)
    has_changed = any(held.run.span for held in jobs)
    for held in jobs:
        held.run.span = None
    for held, page in zip(filter(_frees_id, jobs), successors, strict=True):
        successor = decode_entry(page.kvs[0].value) if page.kvs else None
        has_changed |= successor != held.successor
        held.successor = successor
    return marks.kvs, has_changed


def _frees_id(held: Held) -> bool:
    is_leaving = isinstance(held.outcome, Delete) or held.outcome.is_burial
    return is_leaving and held.job.entry.is_named


def _applying_outcome(layout: Layout, held: Held) -> list[Operation]:
    outcome, entry = held.outcome, held.job.entry
    if isinstance(outcome, Move):
        operations = moving(layout, outcome)
    else:
        operations = _deleting_rest(layout, held.job, outcome, held.lease)
        operations += (_with_free_id(layout, held, each) for each in outcome.operations)
    if entry.is_named:
        operations.append(DeleteRangeRequest(layout.running + entry.id))
    if held.successor and _frees_id(held):
        operations += promoting(layout, held.successor)
    return operations


def _with_free_id(layout: Layout, held: Held, operation: Operation) -> Operation:
    """Adapt a `put_op` with the job's own ID, which would otherwise see this job still running, and
    leave a successor that nobody promotes.
    """
    entry = held.job.entry
    if not (entry.is_named and isinstance(operation, TxnRequest)):
        return operation
    if operation.compare != _none_waits(layout, entry.id):

        def adapted(each: RequestOp) -> RequestOp:
            inner = each.request_txn and _with_free_id(layout, held, each.request_txn)
            return replace(each, request_txn=inner)

        success, failure = map(adapted, operation.success), map(adapted, operation.failure)
        return TxnRequest(operation.compare, list(success), list(failure))
    if held.successor:
        return TxnRequest()
    payload, placing = operation.success
    assert placing.request_txn is not None
    return TxnRequest([], [payload, *placing.request_txn.success])


def _leaving_run(run: Run, jobs: Sequence[Held]) -> list[Operation]:
    if run.ended + len(jobs) < len(run.value.entries):
        return [PutRequest(held.ended_key) for held in jobs]
    operations: list[Operation] = [DeleteRangeRequest(run.key)]
    if run.ended or any(held.is_removed for held in jobs):
        operations.append(DeleteRangeRequest(run.ended_prefix, end_of(run.ended_prefix)))
    return operations
