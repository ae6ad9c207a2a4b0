"""Reads from the timeline of revisions where each job of the queue `jobs` was, and when."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from sys import maxsize
from typing import NamedTuple

import msgspec

from esker.client.recipes.queues.layout import REMOVED, Entry, Layout
from esker.client.recipes.queues.records import Payload, Record, unpack
from esker.client.recipes.queues.transactions import Claiming, decode_entry
from tests.simulation.recipes.evidence import START, Evidence, Rows

_LAYOUT = Layout(b"jobs")


class Spot(NamedTuple):
    """Where a job is.

    - `state`: its list, "ready", "later" or "lost", or else "run", "next" or "dead".
    - `due`: on the simulated clock, or 0 if it has no delay.
    - `owner`, `claim`: the consumer that runs it, and the revision of its claim.
    """

    state: str
    id: str
    token: str
    record: Record
    due: float = 0
    owner: str = ""
    claim: int = 0


@dataclass
class Stay:
    """A job was at `spot` from the revision `start` until the revision `end`.

    - `previous`, `next`: where it came from and went to, if anywhere.
    - `is_orphan`, `is_draining`: when it left, its owner was gone, or had announced a shutdown.
    - `removed_at`: the revision that asked for its removal while it was running.
    - `has_result`: one was written as it left.
    """

    spot: Spot
    start: int
    previous: Spot | None
    end: int = maxsize
    next: Spot | None = None
    is_orphan: bool = False
    is_draining: bool = False
    removed_at: int = maxsize
    has_result: bool = False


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
            for spot, is_removed in _spots({k: row for k, row in (rows | changes).items() if row}):
                if is_removed and (stay := current.get(spot.token)):
                    stay.removed_at = min(stay.removed_at, revision)
                if spots.setdefault(spot.token, spot) is not spot:
                    timeline.doubles.append(f"{spot.token} is in two places at {revision}")
            left = {}
            for token, stay in list(current.items()):
                if spots.get(token) != stay.spot:
                    stay.end, stay.next = revision, spots.get(token)
                    stay.is_orphan = f"jobs/live:{stay.spot.owner}" not in rows
                    stay.is_draining = f"jobs/claimed:{stay.spot.owner}:draining:0" in rows
                    stay.has_result = bool(changes.get(f"jobs/result:{stay.spot.id}"))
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


def _spots(rows: Rows) -> Iterator[tuple[Spot, bool]]:
    """Also say of each whether its removal was asked for."""
    for key, row in rows.items():
        owner = key.split(":")[1] if key.startswith("jobs/claimed:") else ""
        for position, (state, entry) in enumerate(_entries_in(key, row.value)):
            mark = rows.get(f"{key.replace('claimed:', 'ended:')}:{position}") if owner else None
            if mark is None or mark.value == REMOVED:
                name = entry.name.decode()
                payload, record = rows[f"jobs/payload:{name}"], rows.get(f"jobs/record:{name}")
                token, past = _decode(payload.value, record.value if record else None)
                due = entry.time / 1e9 - START if entry.list == b"later:" else 0
                claim = row.create if owner else 0
                yield Spot(state, entry.id.decode(), token, past, due, owner, claim), bool(mark)


@lru_cache(maxsize=1000)
def _entries_in(key: str, value: bytes) -> list[tuple[str, Entry]]:
    kind = key.removeprefix("jobs/").partition(":")[0]
    if kind == "list":
        entry = _LAYOUT.entry_at(key.encode())
        return [(entry.list.decode().removesuffix(":"), entry)]
    if kind == "dead/list":
        return [("dead", _LAYOUT.dead.entry_at(key.encode()))]
    if kind == "next":
        return [("next", decode_entry(value))]
    if kind == "claimed" and value:
        return [("run", entry) for entry in msgspec.msgpack.decode(value, type=Claiming).entries]
    return []


@lru_cache(maxsize=1000)
def _decode(payload: bytes, record: bytes | None) -> tuple[str, Record]:
    past = msgspec.structs.replace(unpack(record, Record), location=b"") if record else Record()
    return msgspec.msgpack.decode(payload, type=Payload).value.decode(), past
