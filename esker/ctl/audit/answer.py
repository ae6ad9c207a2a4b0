"""Decides who changed a key last, or why the logs cannot tell."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

import msgspec

from esker.ctl.audit.calls import MAYBE, CallHistory
from esker.ctl.audit.history import FIRST_REVISION, Change, Gap, History
from esker.ctl.audit.lines import Line
from esker.node.api.audit_keys import as_unique_text

_OF_CALLS = ""
"""The history of the lines of 0.4.0, which name none."""


class Answer(msgspec.Struct):
    """Everything that the logs say about a key, up to their end at `revision` and `time`.

    - `histories`: the events of each, oldest first. The last is the cluster's current one.
    - `doubt`: why the last change, or who made it, is unknown. Otherwise it is empty, and `last` is
      that change, or None if the key has never existed.
    """

    histories: list[list[Change | Gap]]
    revision: int
    time: datetime
    doubt: str
    last: Change | None


def answer_for(key: bytes, lines: Iterable[Line]) -> Answer | None:
    """Return None if there are no lines."""
    histories, unfinished, losses = _collect(key, lines)
    if not histories:
        return None
    ordered = sorted(histories.values(), key=lambda each: each.first_time)
    timelines = [each.events() for each in ordered]
    for event in (event for events in timelines for event in events):
        if isinstance(event, Change) and event.proposal in unfinished:
            event.attribute_to(unfinished[event.proposal])
    if len(ordered) > 1 and _fills_first_gap(ordered[0], timelines[1]):
        timelines[:2] = [timelines[0] + timelines[1][1:]]
    current = ordered[-1]
    final = timelines[-1][-1] if timelines[-1] else None
    if any(each.last_time > current.last_time for each in ordered):
        doubt = "the logs are of more than one cluster or release at a time"
    elif current.went_back:
        doubt = "the cluster has gone back to an earlier revision"
    elif any(time >= current.end_time for time in losses):
        doubt = "a member has dropped lines since the last revision"
    else:
        doubt = _doubt_about(final) or current.doubt()
    last = final if isinstance(final, Change) and not doubt else None
    return Answer(timelines, current.end, current.last_time, doubt, last)


def _collect(
    key: bytes, lines: Iterable[Line]
) -> tuple[dict[str, History], dict[str, Line], list[datetime]]:
    """Also return the calls that ended before their write was applied, by proposal, and the times
    at which members have reported dropped lines.
    """
    histories: dict[str, History] = {}
    unfinished: dict[str, Line] = {}
    losses = []
    for line in lines:
        if line.lost:
            losses.append(line.time)
        elif line.history:
            if line.history not in histories:
                histories[line.history] = History(as_unique_text(key), line)
            histories[line.history].add(line)
        elif line.proposal:
            unfinished[line.proposal] = line
        elif not line.member:
            if _OF_CALLS not in histories:
                histories[_OF_CALLS] = CallHistory(key, line)
            histories[_OF_CALLS].add(line)
    return histories, unfinished, losses


def _fills_first_gap(earlier: History, events: list[Change | Gap]) -> bool:
    """Whether the lines of 0.4.0 end exactly where the next history begins, as after an upgrade."""
    whole = Gap(FIRST_REVISION, earlier.end, earlier.end - FIRST_REVISION + 1)
    return isinstance(earlier, CallHistory) and events[:1] == [whole]


def _doubt_about(event: Change | Gap | None) -> str:
    if event is None:
        return ""
    if isinstance(event, Gap) and event.is_before_the_logs:
        return "it has not changed since the logs begin"
    if isinstance(event, Gap):
        return f"the logs lack revisions between {event.first} and {event.last}"
    if event.action == MAYBE:
        return f"the key may have been gone before revision {event.revision} deleted its range"
    if not (event.user or event.client or event.cause == "expiry"):
        return f"the line of the member that took the call of revision {event.revision} is missing"
    return ""
