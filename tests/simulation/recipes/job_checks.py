"""The queue's guarantees, judged by where its jobs were and by the notes of `jobs.py`.

The notes are

    ["put", TOKEN, *Put]                           a later one replaces an "unknown"
    ["retry" or "remove", CALL, ID, START, END]    END is infinite until the call has returned
    ["delivery", *Delivery]
    ["shift", NAME, SLOTS, START, END]             a worker that has wanted jobs
    ["calm", TIME]                                 from then on, no fault has any effect
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations, pairwise
from math import inf
from typing import NamedTuple

from esker.client.recipes.queues.outcomes import CRASHES_MAX, WORKER_LOST
from tests.simulation.recipes.evidence import RECORD_SECONDS, Evidence
from tests.simulation.recipes.job_timeline import Stay, Timeline

ATTEMPTS = 3
PROMPT_SECONDS = 0.6
"""Without faults, a job is taken or given back within this time. Every poll takes longer."""
_ROUNDING = 1e-5
_WAITING = ("ready", "later", "lost")


class Put(NamedTuple):
    """`outcome` is "added" or "refused" if it has returned, and else "rejected" or "unknown"."""

    id: str | None
    delay: float
    keep: float | None
    start: float
    outcome: str
    end: float


class Delivery(NamedTuple):
    """One call of a handler. `outcome` is "done", "canceled", or the exception that it raised."""

    token: str
    claim: int
    client: str
    shift: str
    attempt: int
    last_error: str
    retry_after: float | None
    start: float
    end: float
    outcome: str


class Judge:
    """Each `check_` method yields the violations of one guarantee."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence, self.counts = evidence, evidence.counts
        self.timeline = Timeline.read(evidence)
        self.puts = {token: Put(*facts) for token, *facts in evidence.noted("put")}
        self.deliveries = [Delivery(*facts) for facts in evidence.noted("delivery")]
        self.delivered = {(each.token, each.claim): each for each in self.deliveries}
        self.runs = {(each.spot.token, each.start): each for each in self.timeline.stays_in("run")}
        self.calm = min((time for (time,) in evidence.noted("calm")), default=inf)

    def revisions_during(self, start: float, end: float) -> tuple[int, int]:
        """Return a revision from before this period, and one from after it."""
        seen_before = self.evidence.seen_before
        return seen_before(start), seen_before(end + 2 * RECORD_SECONDS)

    def was_asked(self, kind: str, stay: Stay) -> bool:
        """Whether a call of `retry` or `remove` explains the end of a stay, or its request."""
        calls = {call: facts for call, *facts in self.evidence.noted(kind)}
        periods = (self.revisions_during(*at) for id, *at in calls.values() if id == stay.spot.id)
        is_asked = any(
            before < min(stay.end, stay.removed_at) <= after for before, after in periods
        )
        self.counts[f"jobs: {kind}"] += is_asked
        return is_asked

    def check_puts(self) -> Iterator[str]:
        """A put adds its job once if it says so. It refuses only while one with its ID waits."""
        yield from self.timeline.doubles
        added = Counter(each.spot.token for each in self.timeline.stays if not each.previous)
        allowed = {"added": (1,), "unknown": (0, 1), "refused": (0,), "rejected": (0,)}
        waiting = self.timeline.stays_in(*_WAITING, "next")
        for token, put in self.puts.items():
            self.counts[f"jobs: puts {put.outcome}"] += 1
            if added[token] not in allowed[put.outcome]:
                yield f"{token} is {put.outcome}, and was applied {added[token]} times"
            before, after = self.revisions_during(put.start, put.end)
            if put.outcome == "refused" and not any(
                each.spot.id == put.id and each.start <= after and each.end > before
                for each in waiting
            ):
                yield f"{token} was refused, but no job {put.id} was waiting"

    def check_ids(self) -> Iterator[str]:
        """An ID has one job that waits or runs. One more may follow it, if put while it runs."""
        by_id: defaultdict[tuple[str, bool], list[Stay]] = defaultdict(list)
        for stay in self.timeline.stays_in(*_WAITING, "run", "next"):
            by_id[stay.spot.id, stay.spot.state == "next"].append(stay)
        for stays in by_id.values():
            for one, other in pairwise(stays):
                if other.start < one.end:
                    yield f"{other.spot.token} is beside {one.spot.token} at {other.start}"
        for stay in self.timeline.stays_in("next"):
            self.counts["jobs: successors"] += 1
            if not any(
                each.spot.state == "run" and each.start < stay.start < each.end
                for each in by_id[stay.spot.id, False]
            ):
                yield f"{stay.spot.token} follows no running job at {stay.start}"

    def check_ends(self) -> Iterator[str]:
        """A job vanishes only if it is removed, or together with its `on_done` and its result."""
        done = {
            (words[0], revision): words[2:]
            for revision, key, words in self.timeline.writes
            if key != "worked"
        }
        added = {(each.spot.token, each.start) for each in self.timeline.stays if not each.previous}
        passed_on = {(each.spot.id, each.end) for each in self.timeline.stays_in("next")}
        for stay in self.timeline.stays:
            spot = stay.spot
            if stay.next or (spot.state == "dead" and stay.end not in self.evidence.events):
                continue
            followers = done.pop((spot.token, stay.end), None)
            is_removable = spot.state != "run" or stay.removed_at < stay.end
            if followers is None and not (is_removable and self.was_asked("remove", stay)):
                yield f"{spot.token} was lost from {spot.state} at {stay.end}"
            if stay.has_result != bool(spot.token in self.puts and self.puts[spot.token].keep):
                yield f"{spot.token} was not kept as its put has said, at {stay.end}"
            self.counts["jobs: done"] += followers is not None
            for follower in followers or ():
                if (follower, stay.end) not in added and (spot.id, stay.end) not in passed_on:
                    yield f"{follower} was lost, which {spot.token} put as it ended at {stay.end}"
        yield from (f"{token} was done at {revision}, but did not end" for token, revision in done)
        keys = [key for key in self.evidence.final("jobs/") if not key.startswith("jobs/result:")]
        letters = {key.rpartition(":")[2] for key in keys if key.startswith("jobs/dead/list:")}
        if left := [key for key in keys if key.rpartition(":")[2] not in letters]:
            yield f"the drained queue has left {left}"

    def check_claims(self) -> Iterator[str]:
        """A claim leads to one delivery at most, which can write only while the claim lasts."""
        for revision, key, (token, claim, *_) in self.timeline.writes:
            stay = self.runs.get((token, int(claim)))
            if stay is None or revision > min(stay.end, stay.removed_at):
                yield f"{token} wrote {key} at {revision}, without its claim of {claim}"
        for each in self.deliveries:
            stay = self.runs.get((each.token, each.claim))
            if stay is None or self.delivered[each.token, each.claim] is not each:
                yield f"{each.token} was delivered without a claim of its own"
            elif each.attempt != stay.spot.record.attempts + 1 or (
                each.attempt > ATTEMPTS + (stay.spot.record.crashes == 1)  # One crash never buries.
            ):
                yield f"{each.token} was delivered as attempt {each.attempt}"
            elif each.last_error != stay.spot.record.error:
                yield f"{each.token} was delivered with the error {each.last_error!r}"
        sizes = Counter(claim for _, claim in self.runs)
        self.counts["jobs: claimed in a batch"] += sum(size for size in sizes.values() if size > 1)

    def check_waiting(self) -> Iterator[str]:
        """Only `retry` changes a waiting job's due time or its past. So no restart does."""
        for stay in self.timeline.stays:
            spot, after, put = stay.spot, stay.next, self.puts.get(stay.spot.token)
            is_delayed = put and put.delay and not stay.previous
            if put and is_delayed and abs(spot.due - put.start - put.delay) > _ROUNDING:
                yield f"{spot.token} is due at {spot.due}, after {put}"
            if after is None or spot.state == "run":
                continue
            move = spot.state, after.state
            if move == ("dead", "ready"):
                is_legal = self.was_asked("retry", stay) and not after.record.attempts
            elif move == ("later", "ready"):
                is_legal = self.was_asked("retry", stay) and spot.record == after.record
            else:
                is_same = (spot.record, spot.due) == (after.record, after.due)
                is_legal = is_same and after.state in (
                    _WAITING if spot.state == "next" else ["run"]
                )
                delivery = self.delivered.get((spot.token, stay.end))
                if delivery and delivery.start < spot.due - _ROUNDING:
                    yield f"{spot.token} was claimed at {stay.end}, before it was due"
            if not is_legal:
                yield f"{spot} became {after} at {stay.end}"

    def check_attempts(self) -> Iterator[str]:
        """An exception or a dead worker costs one attempt, and nothing else costs any."""
        for key, stay in self.runs.items():
            if stay.next and stay.removed_at < stay.end:
                yield f"{key[0]} was removed, but became {stay.next} at {stay.end}"
            elif stay.next and (problem := self.judge_attempt(stay, self.delivered.get(key))):
                yield f"{key[0]} {problem}: {stay.spot} became {stay.next} at {stay.end}"

    def judge_attempt(self, stay: Stay, delivery: Delivery | None) -> str:
        after, old = stay.next, stay.spot.record
        assert after is not None
        new, attempts = after.record, old.attempts + 1
        is_given_back = after == stay.previous
        if stay.is_orphan and not stay.is_draining:
            self.counts["jobs: lost their worker"] += 1
            if stay.start > self.evidence.seen_before(self.calm):
                return "lost its worker without a fault"
            expected = "lost", attempts, old.crashes + 1, WORKER_LOST
            is_right = (after.state, new.attempts, new.crashes, new.error) == expected
            return "" if is_right else "was not charged one attempt for its dead worker"
        if stay.is_orphan:
            self.counts["jobs: lost their worker in a shutdown"] += 1
            return "" if is_given_back else "was charged an attempt for a shutdown"
        if is_given_back:
            self.counts[f"jobs: given back {'in a shutdown' if delivery else 'unstarted'}"] += 1
            is_timed = delivery and delivery.end > self.calm
            in_time = self.evidence.seen_before(delivery.end + PROMPT_SECONDS) if delivery else 0
            return "was given back late" if is_timed and stay.end > in_time else ""
        self.counts["jobs: dead"] += after.state == "dead"
        if old.crashes > 1 and (old.attempts >= ATTEMPTS or old.crashes >= CRASHES_MAX):
            is_right = (new.attempts_made, new.error) == (old.attempts, old.error)
            return "" if is_right else "is no dead letter with its last error"
        if delivery is None or delivery.outcome in ("done", "canceled"):
            return "was charged an attempt that has not failed"
        if not new.error.endswith(delivery.outcome):
            return "has not kept its error"
        if attempts >= ATTEMPTS:
            is_right = (after.state, new.attempts_made) == ("dead", attempts)
            return "" if is_right else "is no dead letter after its last attempt"
        state = "ready" if delivery.retry_after == 0 else "later"
        if (after.state, new.attempts, new.crashes) != (state, attempts, 0):
            return "was not charged one attempt for its failure"
        return self.judge_backoff(stay, delivery)

    def judge_backoff(self, stay: Stay, delivery: Delivery) -> str:
        """The delay starts between the exception and the revision that stores it."""
        assert stay.next is not None
        least = most = delivery.retry_after or 0.0
        if delivery.retry_after is None:
            self.counts["jobs: backed off"] += 1
            least = 2.0 ** (delivery.attempt - 1)
            most = 1.25 * least
        if least and stay.next.due < delivery.end + least - _ROUNDING:
            return "is due too early"
        is_late = stay.end <= self.evidence.seen_before(stay.next.due - most - _ROUNDING)
        return "is due too late" if is_late else ""

    def check_suspects(self) -> Iterator[str]:
        """A client runs the jobs that have lost a worker one at a time."""
        suspects = [each for each in self.deliveries if each.last_error == WORKER_LOST]
        self.counts["jobs: suspects"] += len(suspects)
        for one, other in combinations(suspects, 2):
            if one.client == other.client and other.start < one.end and one.start < other.end:
                yield f"{one.token} had lost a worker, and ran beside {other.token}"

    def check_idleness(self) -> Iterator[str]:
        """Without faults, no worker idles beside a job, unless that is a suspect."""
        waiting = self.timeline.stays_in("ready", "later")
        for shift, slots, first, last in self.evidence.noted("shift"):
            own = [each for each in self.deliveries if each.shift == shift]
            start = max(first, self.calm)
            while (end := start + PROMPT_SECONDS) < last:
                before, after = self.revisions_during(start, end)
                is_idle = sum(each.start < end and each.end > start for each in own) < slots
                if is_idle:
                    self.counts["jobs: idle workers seen"] += 1
                    for stay in waiting:
                        if stay.start <= before and stay.end > after and stay.spot.due < start:
                            yield f"{shift} idled beside {stay.spot.token} from {start:.2f} on"
                start += 0.1


def check_queue(evidence: Evidence) -> Iterator[str]:
    judge = Judge(evidence)
    for check in (
        judge.check_puts,
        judge.check_ids,
        judge.check_ends,
        judge.check_claims,
        judge.check_waiting,
        judge.check_attempts,
        judge.check_suspects,
        judge.check_idleness,
    ):
        yield from check()
