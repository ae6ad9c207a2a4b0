"""Drives a queue's planner against a model of the cluster, in which a step takes a millisecond.

put JOB... [priority=N] [delay=SECONDS]    a producer adds jobs
orphan JOB...                              a consumer dies, and recovery will find these jobs
steal JOB...                               another consumer claims jobs
line ahead=N                               so many idle consumers are ahead from now on
ask HANDLER... [wait=SECONDS]              handlers ask for jobs
done JOB... | retry JOB...                 they succeed, or fail without a delay
drain
run [SECONDS] [loop=HANDLER]               execute steps, through the sleeps of this period. The
                                           handler does each job at once, and asks for the next
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf

from esker.client.recipes.queues.backlog import Backlog
from esker.client.recipes.queues.layout import LATER, LOST, READY, Entry, Layout, name_of
from esker.client.recipes.queues.outcomes import Delete, Move
from esker.client.recipes.queues.planner import (
    Deliver,
    Exchange,
    Join,
    List,
    Planner,
    Probation,
    Simply,
    Sleep,
    State,
)
from esker.client.recipes.queues.records import Payload, Record, Stored
from esker.client.recipes.queues.transactions import Claiming, Held, Run
from esker.protocol.kv import Event, EventType, KeyValue
from esker.protocol.messages import RangeResponse
from tests.traces.datadriven import Command

LAYOUT = Layout(b"q")
STEP_SECONDS = 0.001


@dataclass(eq=False)
class Handler:
    name: str
    deadline: float = inf


def names(entries):
    return " ".join(entry.id.decode() for entry in entries)


class QueueEnv:
    """`entries` has the revision at which each was written."""

    def __init__(self):
        # Every draw is the last of the possible batches.
        self.planner = Planner(Backlog(LAYOUT, lambda count: count - 1), Probation())
        self.entries, self.orphans, self.events, self.lines = {}, [], [], []
        self.now, self.revision, self.ahead = 0.0, 1, 0
        self.has_conflict = False
        self.is_registered = self.is_watching = False
        self.looping = None

    @property
    def unix(self):
        return round(self.now * 1e9)

    def run(self, command: Command) -> list[str]:
        self.lines = []
        getattr(self, f"do_{command.name}")(*command.words, **command.options)
        return self.lines

    def say(self, text):
        self.lines.append(f"{self.now:7.3f} {text}")

    # -- the cluster

    def new_entry(self, kind, name, priority=0, delay=0.0):
        time = self.unix + round(delay * 1e9) + self.revision + len(self.orphans)
        flags = {"is_named": False, "has_record": False}
        return Entry.of(kind, name_of(name.encode(), b"", 0), priority=priority, time=time, **flags)

    def write(self, entry, kind):
        self.revision += 1
        if kind is EventType.PUT:
            self.entries[entry] = self.revision
        else:
            del self.entries[entry]
        if self.is_watching:
            pair = KeyValue(LAYOUT.key_of(entry), mod_revision=self.revision)
            self.events.append(Event(kind, pair, None))

    def report_listing(self, reads):
        keys, pages = sorted(map(LAYOUT.key_of, self.entries)), []
        for read in reads:
            found = [KeyValue(key) for key in keys if read.key <= key < read.range_end]
            pages.append(RangeResponse(0, found[: read.limit], len(found) > read.limit, len(found)))
        self.planner.listed(reads, self.revision, pages, self.now)

    def do_put(self, *jobs, priority="0", delay="0"):
        for name in jobs:
            kind = LATER if float(delay) else READY
            self.write(self.new_entry(kind, name, int(priority), float(delay)), EventType.PUT)

    def do_orphan(self, *jobs):
        for name in jobs:
            self.orphans.append(self.new_entry(LOST, name))
        if self.is_watching:
            self.planner.watched([], self.unix, has_consumer_ended=True)

    def do_steal(self, *jobs):
        for entry in [each for each in self.entries if each.id.decode() in jobs]:
            self.write(entry, EventType.DELETE)

    def do_line(self, ahead):
        self.ahead = int(ahead)
        if self.is_registered:
            self.is_watching = False
            self.planner.line_changed()

    # -- handlers

    def do_ask(self, *handlers, wait="inf"):
        for name in handlers:
            handler = Handler(name, self.now + float(wait))
            if held := self.planner.ask(handler, self.now):
                self.deliver(handler, held)

    def deliver(self, handler, held):
        self.say(f"{handler.name} gets {names([held.job.entry]) if held else 'nothing'}")
        if held and handler.name == self.looping:
            self.do_done(names([held.job.entry]))

    def end(self, jobs, outcome):
        for held in list(self.planner.jobs[State.RUNNING]):
            if names([held.job.entry]) in jobs:
                held.outcome = outcome(held.job.entry)
                self.planner.end(held)

    def do_done(self, *jobs):
        self.end(jobs, lambda _: Delete(keep=0))

    def do_retry(self, *jobs):
        self.end(jobs, lambda entry: Move(entry, Record(attempts=1)))

    def do_drain(self):
        self.planner.drain()

    # -- the consumer

    def do_run(self, seconds="0", loop=None):
        until, self.looping = self.now + float(seconds), loop
        while True:
            self.planner.watched(self.events, self.unix, has_consumer_ended=False)
            self.events = []
            step = self.planner.step(self.now, self.unix)
            if isinstance(step, Sleep):
                if step.until > until:
                    self.now = max(self.now, until)
                    return self.say(f"sleep until {step.until:.3f}")
                self.now = step.until
            elif step is Simply.STOP:
                self.is_registered = self.is_watching = False
                self.planner.unregistered()
                return self.say("stop")
            elif isinstance(step, Deliver):
                self.deliver(*step)
            else:
                self.now += STEP_SECONDS
                self.send(step)

    def send(self, step):
        if isinstance(step, Exchange):
            return self.exchange(step)
        self.say(step.name.lower() if isinstance(step, Simply) else type(step).__name__.lower())
        if isinstance(step, List | Join):
            self.report_listing(step.reads)
        if isinstance(step, Join):
            self.planner.joined(self.ahead)
            self.is_watching = not self.ahead
        elif step is Simply.LEAVE:
            self.is_watching = False
        elif step is Simply.REGISTER:
            self.is_registered = True
            self.planner.registered()
        elif step is Simply.RECOVER:
            orphans, self.orphans = self.orphans, []
            for entry in orphans:
                self.write(entry, EventType.PUT)
            self.planner.recovered(1, self.now, has_changed=bool(orphans))
        return None

    def do_conflict(self):
        self.has_conflict = True

    def exchange(self, step):
        if self.has_conflict:
            self.has_conflict = False
            self.planner.not_stored()
            self.say("exchange: conflict")
            return
        jobs = self.claim(step.claiming, step.listed_at) if step.claiming else []
        done = [held.job.entry for held in step.ending if isinstance(held.outcome, Delete)]
        moved = [held.job.entry for held in step.ending if isinstance(held.outcome, Move)]
        for entry in moved:
            self.write(entry, EventType.PUT)
        verbs = {"delete": done, "put back": moved, "claim" if jobs else "miss": step.claiming}
        parts = [f"{verb} {names(entries)}" for verb, entries in verbs.items() if entries]
        self.say("exchange: " + ", ".join(parts + ["record the drain"] * step.is_draining))
        self.planner.stored(self.now)
        self.report_listing(step.reads)
        if step.claiming:
            self.planner.claimed(step.claiming, jobs, self.now)
        if self.looping and done:
            self.do_ask(self.looping)

    def claim(self, entries, listed_at):
        newer = (each for each, revision in self.entries.items() if revision > listed_at)
        is_overtaken = any(each.list == READY and each <= entries[-1] for each in newer)
        if is_overtaken or not all(entry in self.entries for entry in entries):
            return []
        run, jobs = Run(LAYOUT, b"", Claiming(entries, "", datetime.now(UTC), False)), []
        for position, entry in enumerate(entries):
            self.write(entry, EventType.DELETE)
            job = Stored(entry, Payload(b""), Record(crashes=int(entry.list == LOST)))
            jobs.append(Held(run, position, job, Move(entry)))
        return jobs
