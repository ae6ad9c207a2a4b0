"""The claimed jobs of one consumer, and the batches in which they end."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from esker.client import op
from esker.client.errors import Error, JobLost
from esker.client.keys import Claim, Part
from esker.client.op import Operation, TxnResult
from esker.client.recipes.queues import runs
from esker.client.recipes.queues.layout import Layout
from esker.client.recipes.queues.runs import Bury, Done, Outcome, Run
from esker.protocol.kv import KeyValue
from esker.protocol.messages import Compare, PutRequest, RangeRequest, TxnRequest

_OPERATIONS_MAX = 56
"""With a listing and a claim nested in it, a transaction then stays below 128."""


class Held:
    """A claimed job.

    - `scope`: cancels its block, while that runs in `task`.
    - `error`: why it was taken away.
    - `outcome`, `fences`, `ended`: how it ends, under which outer claims, and the future for that.
    - `is_solo`: a shared transaction has failed, so it gets one of its own.
    - `successor`: its `then:` key, once a transaction has found that.
    """

    scope: asyncio.Timeout | None = None
    task: asyncio.Task[object] | None = None
    error: JobLost | None = None
    outcome: Outcome
    fences: Sequence[Claim] = ()
    ended: asyncio.Future[Error | None] | None = None
    is_solo = False
    successor: KeyValue | None = None

    def __init__(self, claim: Claim, run: Run, position: int) -> None:
        self.run, self.position = run, position
        self.job, self.record = run.jobs[position], run.records[position]
        self.claim: Part = claim.part(run.key, run.revision, run.stop_key(position))

    def interrupt(self, error: JobLost) -> None:
        self.error = error
        self.claim.end(error)
        if self.scope is not None and not self.scope.expired():
            self.scope.reschedule(0)
        self.finish(error)

    def finish(self, error: Error | None) -> None:
        if self.ended is not None and not self.ended.done():
            self.ended.set_result(error)


@dataclass
class Batch:
    """The parts of a transaction that ends some jobs.

    - `named`: the jobs whose successors `otherwise` reads.
    - `has_room`: a claim and a listing fit in too.
    """

    jobs: list[Held] = field(default_factory=list)
    when: list[Compare] = field(default_factory=list)
    then: list[Operation] = field(default_factory=list)
    otherwise: list[RangeRequest] = field(default_factory=list)
    named: list[Held] = field(default_factory=list)
    size: int = 0
    has_room: bool = True

    @property
    def fences(self) -> list[Claim]:
        return list(dict.fromkeys(claim for held in self.jobs for claim in held.fences))


class Endings:
    """The jobs that have an outcome, in order, until their transaction is sent."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._waiting: deque[Held] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(
        self, held: Held, outcome: Outcome, fences: Sequence[Claim]
    ) -> asyncio.Future[Error | None]:
        """The first outcome counts, unless that has failed."""
        if held.ended is None or (held.ended.done() and held.ended.result() and not held.error):
            held.outcome, held.fences = outcome, fences
            held.ended = asyncio.get_running_loop().create_future()
            held.claim.end()
            if held.error:
                held.ended.set_result(held.error)
            else:
                self._waiting.append(held)
        return held.ended

    def clear(self) -> None:
        self._waiting.clear()

    def next_batch(self) -> Batch:
        batch = Batch()
        by_run: defaultdict[Run, list[Held]] = defaultdict(list)
        while self._waiting and batch.has_room:
            held = self._waiting[0]
            operations = self._operations(held)
            size = sum(len(each.value) for each in operations if isinstance(each, PutRequest))
            count = len(batch.then) + len(operations) + 3 * (len(by_run) + 1)
            is_large = count > _OPERATIONS_MAX or batch.size + size > runs.BYTES_MAX
            # All conditions are checked before any operation, so these would miss an earlier job's.
            # A claim would miss the jobs that these put, and delete them with their neighbors.
            is_conditional = any(isinstance(each, TxnRequest) for each in operations)
            if batch.jobs and (is_large or is_conditional or held.is_solo):
                break
            batch.has_room = not (is_large or is_conditional or held.is_solo)
            batch.jobs.append(self._waiting.popleft())
            batch.then += operations
            batch.size += size
            by_run[held.run].append(held)
            self._check_successor(batch, held)
        for run, jobs in by_run.items():
            batch.when += run.unchanged()
            stopped = [held.position for held in jobs if not isinstance(held.outcome, Done)]
            batch.then += run.settling([held.position for held in jobs], stopped)
        batch.has_room &= max(len(batch.then), len(batch.when)) <= _OPERATIONS_MAX
        return batch

    def _operations(self, held: Held) -> Sequence[Operation]:
        layout, outcome = self._layout, held.outcome
        if isinstance(outcome, Done):
            operations = outcome.operations
        elif isinstance(outcome, Bury):
            operations = [runs.burying(layout, held.job, outcome.record)]
        else:
            return runs.requeuing(layout, held.job, outcome)
        if held.record.is_named:
            return runs.passing_on(layout, held.job, operations, held.successor)
        return operations

    def _check_successor(self, batch: Batch, held: Held) -> None:
        if held.record.is_named and isinstance(held.outcome, Done | Bury):
            key, known = self._layout.then + held.job.id, held.successor
            batch.when.append(op.mod_revision(key) == (known.mod_revision if known else 0))
            batch.otherwise.append(op.get(key))
            batch.named.append(held)

    def learn_successors(self, batch: Batch, result: TxnResult) -> bool:
        """After a failed condition, queue the jobs again if a successor was the reason."""
        has_changed = False
        for position, held in enumerate(batch.named):
            known, held.successor = held.successor, next(iter(result.found(position)), None)
            has_changed |= known != held.successor
        if has_changed:
            self._waiting.extendleft(reversed(batch.jobs))
        return has_changed

    def split(self, batch: Batch) -> None:
        for held in batch.jobs:
            held.is_solo = True
        self._waiting.extendleft(reversed(batch.jobs))
