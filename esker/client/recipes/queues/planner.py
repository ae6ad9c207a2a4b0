"""Decides what a consumer does next. It does no I/O, and reads no clock.

The consumer reports events through the planner's methods. It then calls `step`, executes the one
step that it gets, and reports the result. tests/traces/queue has examples.

A claimed job is in one of these states:

    PREFETCHED ──► RUNNING ──► ENDING ◄──► SENT ──► gone
         └───────────────────────▲

An *exchange* is one transaction that ends some jobs, claims others, and lists the next ones. While
handlers keep coming straight back, it also prefetches a job for each one that it ends. A job then
costs at most one round trip.

Idle consumers wait in a *line*, so that a new job wakes only the one at its head. See `line.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum
from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar

from esker.client.recipes.queues.backlog import HORIZON_SECONDS, Backlog
from esker.client.recipes.queues.layout import LATER, LOST, Entry
from esker.client.recipes.queues.outcomes import Move
from esker.client.recipes.queues.transactions import Held, is_shareable, next_batch
from esker.protocol.kv import Event
from esker.protocol.messages import RangeRequest, RangeResponse

_RETURN_SECONDS = 0.02
"""A handler that asks again within this time is in a loop. A prefetched job is given back if no
handler asks for it within this time.
"""
_RETURNS_MIN = 4
"""Jobs are prefetched only after handlers have come straight back this often in a row."""
_FRESH_SECONDS = 1.0
"""An older listing is not claimed from, because it could lack an urgent job that has fallen due."""
_LINGER_SECONDS = 0.5
"""How long a consumer without handlers or jobs keeps its lease."""
_POLL_SECONDS = 1.0
"""A consumer in the line lists the jobs now and then, in case those ahead of it are stuck. It waits
this long times the square of their number, so a line of any length polls as little as two would.
"""
_RECOVERY_SECONDS, _RECOVERY_SECONDS_PER_CONSUMER = 1.0, 0.05
"""How often a busy consumer looks for dead ones, which reads a key for each of the others."""
PROBATION_SECONDS = 60.0
_PROBATION_CHECK_SECONDS = 0.1


class Handler(Protocol):
    """One that waits for a job until its `deadline`, on the monotonic clock."""

    deadline: float


Waiting = TypeVar("Waiting", bound=Handler)


class State(Enum):
    PREFETCHED = "no handler has asked for it yet"
    RUNNING = "a handler has it"
    ENDING = "it has an outcome, which the next exchange can store"
    SENT = "that exchange is on its way"


class Standing(Enum):
    OUTSIDE = "the consumer is not in the line"
    BEHIND = "it watches the consumer ahead of it, or has to find out which that is"
    HEAD = "it watches the jobs, so its listing stays current"


# -- the steps


class Deliver(NamedTuple, Generic[Waiting]):
    """Give a handler its job, or tell it that it gets none."""

    handler: Waiting
    job: Held | None


class List(NamedTuple):
    reads: list[RangeRequest]


class Exchange(NamedTuple):
    """`claiming` is from the listing at the revision `listed_at`. With `is_draining`, also record
    that the consumer is shutting down.
    """

    ending: list[Held]
    claiming: list[Entry]
    listed_at: int
    reads: list[RangeRequest]
    is_draining: bool


class Join(NamedTuple):
    """Enter the line, or look again who is ahead, and list the jobs."""

    reads: list[RangeRequest]


class Sleep(NamedTuple):
    """Wait for an event, or at most until this time."""

    until: float


class Simply(Enum):
    REGISTER = "get a lease, without which no job can be claimed"
    RECOVER = "give back the jobs of dead consumers, and migrate those of earlier releases"
    LEAVE = "leave the line"
    STOP = "give up the lease, or without one, end"


Step = Deliver[Waiting] | List | Exchange | Join | Sleep | Simply


class Probation:
    """Lets a client's consumers run one *suspect* at a time: a job that has lost its worker.

    Suspects that ran together again would all be blamed for the next crash, until all were dead
    letters. But a suspect may also run for hours, or wait for another. So its turn has a time
    limit, which is four times as long after each further crash.
    """

    def __init__(self) -> None:
        self.suspect: Entry | None = None
        self.until = -inf

    def begin(self, suspect: Entry, until: float) -> None:
        self.suspect, self.until = suspect, until

    def end(self, suspect: Entry | None) -> None:
        if suspect == self.suspect:
            self.suspect, self.until = None, -inf


class Planner(Generic[Waiting]):
    """Times are on the monotonic clock, except for `unix`, which is in nanoseconds.

    - `jobs`: the claimed ones by state, each in the order in which they have entered it.
    - `handlers`: those that wait for a job, in order.
    - `_returns`: how many handlers in a row have come straight back.
    - `_listed_at`, `_recovered_at`: when the last such request was sent.
    - `_join_at`: when to look at the line again, while it is in the line.
    - `_head_must_recover`: a consumer has ended, or may have while this one was not watching.
    - `_wake_at`: the earliest time at which the current `step` would have decided otherwise.
    """

    def __init__(self, backlog: Backlog, probation: Probation) -> None:
        self.jobs: dict[State, dict[Held, None]] = {state: {} for state in State}
        self.handlers: dict[Waiting, None] = {}
        self.is_draining = False
        self._backlog, self._probation = backlog, probation
        self._prefetched, self._running, self._ending, self._sent = self.jobs.values()
        self._suspect: Entry | None = None
        self._standing = Standing.OUTSIDE
        self._is_registered = self._has_recorded_drain = self._head_must_recover = False
        self._returns = 0
        self._stored_at = self._used_at = self._prefetched_until = self._fresh_until = -inf
        self._listed_at = self._recovered_at = self._recover_at = self._join_at = -inf
        self._now, self._unix, self._wake_at = -inf, 0, inf

    @property
    def has_jobs(self) -> bool:
        return bool(self._prefetched or self._running or self._ending or self._sent)

    # -- events from handlers

    def ask(self, handler: Waiting, now: float) -> Held | None:
        """Return a prefetched job. Otherwise the handler waits for a `Deliver` step."""
        is_back = handler.deadline == inf and now - self._stored_at < _RETURN_SECONDS
        self._returns = self._returns + 1 if is_back else 0
        if self._prefetched and not (self.handlers or self.is_draining):
            return self._start_next()
        self.handlers[handler] = None
        return None

    def withdraw(self, handler: Waiting) -> None:
        self.handlers.pop(handler, None)

    def end(self, held: Held) -> None:
        """Call this once a running or prefetched job has its outcome."""
        del (self._running if held in self._running else self._prefetched)[held]
        self._ending[held] = None
        if held.job.entry.list == LOST:
            self._probation.end(held.job.entry)

    def drain(self) -> None:
        """Claim no more jobs, and stop once the running ones have ended."""
        self.is_draining = True

    # -- the results of steps

    def registered(self) -> None:
        self._is_registered = True

    def unregistered(self) -> None:
        """The lease has ended, and with it the claims."""
        self._is_registered = self._has_recorded_drain = False
        self._standing, self._recover_at = Standing.OUTSIDE, -inf
        self._probation.end(self._suspect)
        self._backlog.forget()
        for jobs in self.jobs.values():
            jobs.clear()

    def listed(
        self,
        reads: Sequence[RangeRequest],
        revision: int,
        pages: Iterable[RangeResponse],
        now: float,
    ) -> None:
        self._backlog.update(revision, reads, pages)
        self._listed_at, self._fresh_until = self._now, now + _FRESH_SECONDS

    def outdated(self) -> None:
        """The lists have changed, and the response with the new listing was lost."""
        self._backlog.forget()

    def claimed(self, entries: Sequence[Entry], jobs: Sequence[Held], now: float) -> None:
        """Report the listing first. `jobs` is empty if the claim has failed."""
        if not jobs:
            self._probation.end(self._suspect if self._suspect in entries else None)
            self._backlog.note_failed_claim(entries)
        self._prefetched_until = now + _RETURN_SECONDS
        for held in jobs:
            self._prefetched[held] = None
            if held.job.entry.list == LOST:
                seconds = PROBATION_SECONDS * 4 ** min(held.job.record.crashes - 1, 4)
                self._probation.begin(held.job.entry, now + seconds)

    def stored(self, now: float) -> None:
        """The exchange has ended its jobs."""
        if self._sent:
            self._sent.clear()
            self._stored_at = self._used_at = now

    def not_stored(self) -> None:
        """The exchange had no effect. Its jobs are sent again, before the others."""
        self._has_recorded_drain = False
        waiting = [*self._sent, *self._ending]
        self._sent.clear()
        self._ending.clear()
        self._ending.update(dict.fromkeys(waiting))

    def recovered(self, consumers: int, now: float, *, has_changed: bool) -> None:
        pause = max(_RECOVERY_SECONDS, consumers * _RECOVERY_SECONDS_PER_CONSUMER)
        # With slow responses, a fixed pause would leave no time for claims.
        self._recovered_at, self._recover_at = self._now, now + pause + 2 * (now - self._now)
        self._head_must_recover = False
        if has_changed:
            self._backlog.forget()

    def joined(self, ahead: int) -> None:
        self._standing = Standing.BEHIND if ahead else Standing.HEAD
        self._head_must_recover = not ahead
        self._join_at = self._now + (_POLL_SECONDS * ahead**2 if ahead else HORIZON_SECONDS)

    # -- events from the watch

    def watched(self, events: Iterable[Event], unix: int, *, has_consumer_ended: bool) -> None:
        self._backlog.follow(events, unix)
        self._head_must_recover |= has_consumer_ended

    def line_changed(self) -> None:
        self._standing, self._join_at = Standing.BEHIND, -inf

    # -- deciding

    def step(self, now: float, unix: int) -> Step[Waiting]:
        self._now, self._unix, self._wake_at = now, unix, inf
        if self.handlers or self._running:
            self._used_at = now
        return (
            self._deliver()
            or self._claim_and_end()
            or self._look_for_jobs()
            or self._keep_place_in_line()
            or self._stop()
            or Sleep(self._wake_at)
        )

    def _has_come(self, time: float) -> bool:
        """Use this for every deadline, so that a `Sleep` ends at the earliest one."""
        if time > self._now:
            self._wake_at = min(self._wake_at, time)
        return time <= self._now

    def _deliver(self) -> Deliver[Waiting] | None:
        if self.handlers and (self._prefetched or self.is_draining):
            handler = next(iter(self.handlers))
            del self.handlers[handler]
            return Deliver(handler, None if self.is_draining else self._start_next())
        if self._prefetched and (self.is_draining or self._has_come(self._prefetched_until)):
            self._returns = 0
            for held in list(self._prefetched):
                self.end(held)
        return None

    def _start_next(self) -> Held:
        held = next(iter(self._prefetched))
        del self._prefetched[held]
        self._running[held] = None
        return held

    def _claim_and_end(self) -> Step[Waiting] | None:
        ending = next_batch(self._ending) if self._ending else []
        wanted = len(self.handlers)
        if self._returns >= _RETURNS_MIN and not self.is_draining:
            wanted += max(0, len(ending) - len(self._prefetched))
        if wanted and self._standing is Standing.OUTSIDE and self._recover_at <= self._now:
            return Simply.RECOVER
        available = self._available() if wanted and all(map(_allows_claim, ending)) else []
        if available and not self._is_registered:
            return Simply.REGISTER
        is_draining = self.is_draining and bool(self._running) and not self._has_recorded_drain
        if not (ending or available or is_draining):
            return None
        self._has_recorded_drain |= is_draining
        for held in ending:
            del self._ending[held]
            self._sent[held] = None
        claiming = self._backlog.choose(available, wanted) if available else []
        for entry in claiming:
            if entry.list == LOST:
                self._suspect = entry
                self._probation.begin(entry, inf)
        reads = self._backlog.reads(max(wanted, len(ending)), self._unix)
        return Exchange(ending, claiming, self._backlog.revision, reads, is_draining)

    def _available(self) -> list[Entry]:
        if not self._is_listing_fresh:
            return []
        with_suspect = self._probation.until <= self._now
        return self._backlog.available(self._unix, with_suspect=with_suspect)

    @property
    def _is_listing_fresh(self) -> bool:
        return self._standing is Standing.HEAD or self._now < self._fresh_until

    def _look_for_jobs(self) -> Step[Waiting] | None:
        """Handlers may be waiting, but no job is known that they could have."""
        if self._standing is Standing.HEAD and self._head_must_recover and not self.is_draining:
            return Simply.RECOVER
        if not self.handlers:
            return None
        first = min(self.handlers, key=lambda handler: handler.deadline)
        is_up = self._has_come(first.deadline)
        if is_up and self._recovered_at < first.deadline:
            return Simply.RECOVER
        is_stale = self._standing is Standing.OUTSIDE and not self._is_listing_fresh
        is_unconfirmed = is_up and self._listed_at < first.deadline
        if is_stale or is_unconfirmed or not self._backlog.is_whole(self._unix):
            return List(self._backlog.reads(len(self.handlers), self._unix))
        if is_up:
            del self.handlers[first]
            return Deliver(first, None)
        if self._backlog.has_suspect and self._is_listing_fresh:
            # Its turn can also come because another consumer has ended a job.
            self._has_come(self._now + _PROBATION_CHECK_SECONDS)
        return None

    def _keep_place_in_line(self) -> Step[Waiting] | None:
        if self._standing is not Standing.OUTSIDE and self._must_leave():
            self._standing = Standing.OUTSIDE
            return Simply.LEAVE
        if self._standing is Standing.OUTSIDE:
            if not self.handlers:
                return None
        elif not self._has_come(self._join_at):
            if self._standing is Standing.HEAD and (due := self._backlog.next_due(self._unix)):
                self._has_come(self._now + max((due - self._unix) / 1e9, 1e-6))
            return None
        if not self._is_registered:
            return Simply.REGISTER
        return Join(self._backlog.reads(len(self.handlers), self._unix))

    def _must_leave(self) -> bool:
        """A busy consumer stays at the head until there is a job for another. It is often idle
        again before that, and then nobody had to be woken.
        """
        if self.handlers:
            return False
        if self._standing is not Standing.HEAD or self.is_draining:
            return True
        if self._backlog.has_suspect or self._available() or not self._backlog.is_whole(self._unix):
            return True
        return not self.has_jobs and self._has_come(self._used_at + _RETURN_SECONDS)

    def _stop(self) -> Simply | None:
        if self.handlers or self.has_jobs:
            return None
        if self.is_draining or not self._is_registered:
            return Simply.STOP
        return Simply.STOP if self._has_come(self._used_at + _LINGER_SECONDS) else None


def _allows_claim(held: Held) -> bool:
    """A job that returns without a delay must be listed first, or later ones would overtake it."""
    outcome = held.outcome
    if isinstance(outcome, Move) and not outcome.is_burial and outcome.entry.list != LATER:
        return False
    return is_shareable(held)
