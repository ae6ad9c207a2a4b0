"""Reads from the timeline of revisions where each job of the queue `jobs` was, and when."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from sys import maxsize
from typing import NamedTuple

import msgspec

from esker.client.recipes.queues.layout import Record, Stored
from tests.simulation.recipes.evidence import START, Evidence, Rows


class Spot(NamedTuple):
    """Where a job is.

    - `state`: "ready", "later", "run", "then" or "dead", after the prefix of its key.
    - `due`: on the simulated clock, or 0 if it has no delay.
    - `owner`, `claim`: the consumer that runs it, and the revision of its claim.
    """

    state: str
    id: str
    record: Record
    due: float = 0
    owner: str = ""
    claim: int = 0

    @property
    def token(self) -> str:
        return self.record.value.decode()


@dataclass
class Stay:
    """A job was at `spot` from the revision `start` until the revision `end`.

    - `previous`, `next`: where it came from and went to, if anywhere.
    - `is_orphan`: when it left, its owner was gone.
    """

    spot: Spot
    start: int
    previous: Spot | None
    end: int = maxsize
    next: Spot | None = None
    is_orphan: bool = False


@dataclass
class Timeline:
    """`writes` has the revision, the key and the words of what the handlers have written."""

    stays: list[Stay] = field(default_factory=list)
    writes: list[tuple[int, str, list[str]]] = field(default_factory=list)
    doubles: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, evidence: Evidence) -> Timeline:
        timeline = cls()
        current: dict[str, Stay] = {}
        for revision, rows, changes in evidence.replay("jobs/"):
            spots: dict[str, Spot] = {}
            for spot in _spots({key: row for key, row in (rows | changes).items() if row}):
                if spots.setdefault(spot.token, spot) is not spot:
                    timeline.doubles.append(f"{spot.token} is in two places at {revision}")
            left = {}
            for token, stay in list(current.items()):
                if spots.get(token) != stay.spot:
                    stay.end, stay.next = revision, spots.get(token)
                    stay.is_orphan = f"jobs/live:{stay.spot.owner}" not in rows
                    left[token] = current.pop(token).spot
            for token, spot in spots.items():
                if token not in current:
                    current[token] = Stay(spot, revision, left.get(token))
                    timeline.stays.append(current[token])
        for revision, _, changes in evidence.replay("worked", "done/"):
            written = ((key, row.value.decode().split()) for key, row in changes.items() if row)
            timeline.writes += [(revision, key, words) for key, words in written]
        return timeline

    def stays_in(self, *states: str) -> list[Stay]:
        return [each for each in self.stays if each.spot.state in states]


def _spots(rows: Rows) -> Iterator[Spot]:
    for key, row in rows.items():
        spots = _spots_in(key, row.value, row.create)
        if key.startswith("jobs/run:") and (settled := rows.get(key.replace("run:", "settled:"))):
            ended = msgspec.msgpack.decode(settled.value)
            spots = [spot for position, spot in enumerate(spots) if position not in ended]
        yield from spots


@lru_cache(maxsize=1000)
def _spots_in(key: str, value: bytes, created: int) -> list[Spot]:
    def spot(state: str, job: Stored, due: int = 0, owner: str = "", claim: int = 0) -> Spot:
        return Spot(state, job.id.decode(), job.record, due and due / 1e9 - START, owner, claim)

    kind, _, rest = key.removeprefix("jobs/").partition(":")
    first, _, others = rest.partition(":")
    if kind in ("ready", "dead/ready"):
        return [spot(kind.partition("/")[0], Stored(rest.encode(), value))]
    if kind == "later":
        return [spot(kind, Stored(others.encode(), value), int(first, 16))]
    if kind == "then":
        return [spot(kind, *msgspec.msgpack.decode(value, type=tuple[Stored, int]))]
    if kind == "run":
        jobs = msgspec.msgpack.decode(value, type=list[Stored])
        return [spot(kind, job, 0, first, created) for job in jobs]
    return []
