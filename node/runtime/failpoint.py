"""Failpoints: named positions in the code at which a test can kill the process, or make it wait.
With them a test can crash a member at exactly the moment that would be dangerous.

`ESKER_FAILPOINTS="compaction.after_scheduled=exit;wal.before_sync=sleep(200)@3"` gives an action to
two failpoints. The first action kills the process as `kill -9` does: no handler runs, and nothing
is flushed. The second action waits 200 ms, but only when the process reaches the failpoint for the
third time. Without `@`, `exit` acts at the first time, and `sleep` at each time.

The code calls `hit(name)` at each failpoint, in any thread. `sleep` blocks that thread, as a slow
disk does.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Callable, Mapping

ENVIRONMENT = "ESKER_FAILPOINTS"
EXIT_CODE = 77
"""The exit code after the action `exit`, so that a test can distinguish it from another crash."""

FAILPOINTS = {
    "alarm.before_clear": "an alarm is being cleared, its row still exists",
    "alarm.after_clear": "the row of the alarm is deleted in the open batch, not on disk",
    "apply.before_entry": "earlier entries may be in the open batch, but no part of this one",
    "apply.in_write": "a part of an entry is in the open batch, the next part is not",
    "compaction.before_scheduled": "a compaction is being applied, its mark is not written yet",
    "compaction.after_scheduled": "the scheduled mark is in the open batch, not on disk",
    "compaction.scheduled_durable": "the scheduled mark is on disk, no row is deleted",
    "compaction.between_batches": "some rows are deleted, others not yet",
    "compaction.before_finished": "the last rows and the finished mark are about to go",
    "compaction.after_finished": "the finished mark is in the open batch with the last rows",
    "compaction.finished_durable": "the finished mark is on disk, and is not reported yet",
    "defrag.before_copy": "the new generation's directory exists, empty",
    "defrag.after_copy": "the copy is complete and synced, CURRENT names the old generation",
    "defrag.before_current": "the new CURRENT is written under its temporary name",
    "defrag.after_current": "CURRENT names the new generation, the old one still exists",
    "quota.before_change": "a change of the quota is being applied, nothing of it is written",
    "quota.after_change": "the new quota is in the open batch, not on disk",
    "install.before_receive": "a snapshot is offered, no part of it is on disk",
    "install.after_receive": "the received file is complete, checked and synced",
    "install.before_current": "the log knows the snapshot, CURRENT names the old state",
    "install.after_current": "CURRENT names the received state, memory still holds the old one",
    "snapshot.before_copy": "a snapshot for a follower is about to be taken",
    "snapshot.after_copy": "the snapshot is taken and about to be sent",
    "wal.before_sync": "a batch of the log is written, not synced",
    "wal.after_sync": "the batch is synced, and is not reported yet",
    "wal.before_cut": "a segment is full, the next one is not yet made",
    "wal.after_cut": "the next segment is in place",
    "backend.before_commit": "a batch of the store is about to be committed",
    "backend.after_commit": "the batch is durable, and is not reported yet",
}
"""The names, each with the state of the disk when the process reaches the failpoint."""

Hit = Callable[[str], None]

_ACTION = re.compile(r"(?:exit|sleep\((?P<ms>\d{1,6})\))(?:@(?P<count>[1-9]\d{0,8}))?", re.ASCII)


class UnknownFailpoint(ValueError):
    """The environment names a failpoint or an action that does not exist. The text lists the
    valid names or actions.
    """


def ignore(name: str) -> None:
    """Do nothing. This is the `hit` of a process in which no failpoint has an action."""


def read_failpoints(environment: Mapping[str, str]) -> Hit:
    """Return the function that the parts of the member call at a failpoint. It executes the action
    that `ESKER_FAILPOINTS` gives this failpoint, if there is one. Raises UnknownFailpoint.
    """
    texts = {}
    for word in environment.get(ENVIRONMENT, "").split(";"):
        if word.strip():
            name, _, action = word.partition("=")
            texts[name.strip()] = action.strip()
    actions = {name: _parse(name, action) for name, action in texts.items()}
    # Several threads may call `next` on the same counter, and each gets another number.
    counters = {name: itertools.count(1) for name in actions}

    def hit(name: str) -> None:
        assert name in FAILPOINTS, f"failpoint {name} is hit but not registered"
        if name not in actions:
            return
        count = next(counters[name])
        sleep_ms, at = actions[name]
        if sleep_ms is None:
            if count >= at:
                os._exit(EXIT_CODE)
        elif at in (0, count):
            time.sleep(sleep_ms / 1e3)

    return hit if actions else ignore


def _parse(name: str, action: str) -> tuple[int | None, int]:
    """Return two numbers. The first is the milliseconds to sleep, or None to exit. The second
    says at which call of `hit` the action is executed; 0 stands for no `@`.
    """
    if name not in FAILPOINTS:
        raise UnknownFailpoint(f"there is no failpoint {name!r}; there are {', '.join(FAILPOINTS)}")
    match = _ACTION.fullmatch(action)
    if match is None:
        raise UnknownFailpoint(
            f"failpoint {name}: {action!r} is neither exit nor sleep(MS), with or without @N"
        )
    sleep_ms = int(match["ms"]) if match["ms"] else None
    return sleep_ms, int(match["count"] or 0)
