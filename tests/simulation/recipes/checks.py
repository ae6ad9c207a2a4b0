"""The recipes' guarantees, judged by the timeline of revisions and by the replicas' notes.

Each check yields its violations, and counts what it has seen. The notes are

    ["snapshot", MIRROR, REVISION, CURRENT_AT, CONTENT]
    ["update" or "add", TOKEN, OUTCOME, RESULT]    a later one replaces an "unknown"
    ["event", NAME]                                only counted

The queue's checks are in `job_checks.py`.
"""

from __future__ import annotations

import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from tests.simulation.recipes.evidence import Evidence, Rows
from tests.simulation.recipes.job_checks import check_queue

CONSTANT = b"constant"
"""The value of a flag that never changes. A mirror decodes it again only if it reloads."""
PERMITS = 2
PROGRESS = ("snapshots", "ticks")
"""What every run has, whichever steps it draws."""


def check_mirror(evidence: Evidence) -> Iterator[str]:
    revisions, states = [0], [{}]
    for revision, rows, changes in evidence.replay("flags/"):
        after = (rows | changes).items()
        revisions.append(revision)
        states.append({key.removeprefix("flags/"): row.value.decode() for key, row in after if row})
    latest: dict[str, int] = {}
    for mirror, revision, current_at, content in evidence.noted("snapshot"):
        evidence.counts["snapshots"] += 1
        place = bisect.bisect_right(revisions, revision)
        if content != states[place - 1]:
            yield f"{mirror} has {content} at {revision}, not {states[place - 1]}"
        if revision < latest.get(mirror, 0):
            yield f"{mirror} goes back from {latest[mirror]} to {revision}"
        if place < len(revisions) and revisions[place] <= evidence.seen_before(current_at):
            yield f"{mirror} understates its age: it lacked revision {revisions[place]}"
        latest[mirror] = revision


def _check_outcomes(calls: Mapping[str, tuple[str, Any]], applied: Counter[str]) -> Iterator[str]:
    allowed = {"ok": (1,), "unknown": (0, 1), "rejected": (0,)}
    for token, (outcome, _) in calls.items():
        if applied[token] not in allowed[outcome]:
            yield f"{token} is {outcome}, and was applied {applied[token]} times"


def check_update(evidence: Evidence) -> Iterator[str]:
    calls = evidence.calls("update")
    lists = [row.value.decode().split() for row in evidence.final("lists/").values()]
    yield from _check_outcomes(calls, Counter(token for each in lists for token in each))
    for tokens in lists:
        for length, token in enumerate(tokens, 1):
            if calls[token][1] not in (None, length):
                yield f"{token} returned a list of {calls[token][1]}, but wrote one of {length}"


def epoch_of(token: str) -> str:
    return token.partition("@")[2]


def check_add(evidence: Evidence) -> Iterator[str]:
    """With one counter for the whole run, the unknown outcomes would hide repeated increments."""
    finals, counters = evidence.final("counters/"), defaultdict(list)
    for token, (outcome, total) in evidence.calls("add").items():
        counters[f"counters/{epoch_of(token)}"] += [total] * (outcome != "rejected")
    for key, totals in counters.items():
        final, known = int(finals[key].value) if key in finals else 0, list(filter(None, totals))
        if not max(known, default=0) <= final <= len(totals) or len(set(known)) < len(known):
            yield f"{key} is {final}, after calls that returned {totals}"


def _holders(rows: Rows, name: str, limit: int) -> list[str]:
    claims = [key for key in rows if key.startswith(f"{name}/")]
    return sorted(claims, key=lambda key: rows[key].create)[:limit]


def check_semaphore(evidence: Evidence) -> Iterator[str]:
    """Only the oldest claims write, which both limits the holders and admits them in order."""
    for revision, rows, changes in evidence.replay("permits/", "holder"):
        if write := changes.get("holder"):
            holders = _holders(rows, "permits", PERMITS)
            evidence.counts["permit writes"] += 1
            evidence.counts["permit writes beside an older holder"] += (
                write.value.decode() in holders[1:]
            )
            if write.value.decode() not in holders:
                yield f"{write.value!r} wrote at {revision}, when the holders were {holders}"


def check_claims(evidence: Evidence) -> Iterator[str]:
    """A lease that is passed on must not keep an earlier claim alive. A claim is named after it."""
    for revision, rows, changes in evidence.replay("mutex/", "permits/", "leader/"):
        keys = [key for key, row in (rows | changes).items() if row]
        evidence.counts["claims"] += any(changes.values())
        for lease, count in Counter(key.rpartition("/")[2] for key in keys).items():
            if count > 1:
                yield f"the lease {lease} has {count} claims at {revision}"


def check_ticks(evidence: Evidence) -> Iterator[str]:
    """Only the oldest claim commits, so terms cannot interleave."""
    last, last_leader = None, ""
    for revision, rows, changes in evidence.replay("leader/", "tick"):
        if tick := changes.get("tick"):
            number, leader = tick.value.decode().split()
            evidence.counts.update(ticks=1, terms=leader != last_leader)
            if last not in (None, int(number) - 1):
                yield f"tick {number} follows tick {last}, at {revision}"
            if [leader] != _holders(rows, "leader", 1):
                yield f"{leader} committed tick {number} at {revision}, outside its term"
            last, last_leader = int(number), leader


def violations(evidence: Evidence) -> Iterator[tuple[str, str]]:
    """Yield the recipe and the text of each violation. A recipe that never worked is one too."""
    evidence.counts.update(name for (name,) in evidence.noted("event"))
    for check in (
        check_mirror,
        check_update,
        check_add,
        check_semaphore,
        check_claims,
        check_queue,
        check_ticks,
    ):
        yield from ((check.__name__.removeprefix("check_"), text) for text in check(evidence))
    yield from (("idle", f"no {name}") for name in PROGRESS if not evidence.counts[name])
