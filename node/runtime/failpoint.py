"""Failpoints: named places where a test can crash or stall the process at the worst moment.

    ESKER_FAILPOINTS="compaction.after_scheduled=exit;wal.before_sync=sleep(200)@3"

`exit` kills the process like `kill -9`: no handlers run and nothing is flushed. `sleep(200)` blocks
the calling thread for 200 ms, like a slow disk. `@3` triggers the action only on the third hit.
Without it, `exit` triggers on the first hit and `sleep` on every hit.

The code calls `hit(name)` at each failpoint, from any thread.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Callable, Mapping

ENVIRONMENT = "ESKER_FAILPOINTS"
EXIT_CODE = 77
"""The exit status of the `exit` action, so that tests can tell it from a real crash."""

FAILPOINTS = {
    "alarm.before_clear": "an alarm is being cleared; its row still exists",
    "alarm.after_clear": "the alarm's row is deleted in the open batch, but not on disk",
    "apply.before_entry": "earlier entries may be in the open batch, but no part of this one",
    "apply.in_write": "only part of an entry is in the open batch",
    "compaction.before_scheduled": "a compaction is being applied; its marker is not written yet",
    "compaction.after_scheduled": "the scheduled marker is in the open batch, but not on disk",
    "compaction.scheduled_durable": "the scheduled marker is on disk; no rows are deleted yet",
    "compaction.between_batches": "only some rows are deleted",
    "compaction.before_finished": "the last batch and the finished marker are not written yet",
    "compaction.after_finished": "the finished marker is in the open batch with the last rows",
    "compaction.finished_durable": "the finished marker is on disk, but not reported yet",
    "defrag.before_copy": "the new generation's directory exists and is empty",
    "defrag.after_copy": "the copy is complete and synced; CURRENT points to the old generation",
    "defrag.before_current": "the new CURRENT is written under its temporary name",
    "defrag.after_current": "CURRENT points to the new generation; the old one still exists",
    "quota.before_change": "a quota change is being applied; nothing is written yet",
    "quota.after_change": "the new quota is in the open batch, but not on disk",
    "install.before_receive": "a snapshot has been offered; none of it is on disk",
    "install.after_receive": "the received file is complete, verified and synced",
    "install.before_current": "the WAL records the snapshot; CURRENT points to the old state",
    "install.after_current": "CURRENT points to the received state; memory holds the old one",
    "snapshot.before_copy": "a snapshot for a follower is about to be taken",
    "snapshot.after_copy": "the snapshot is taken and about to be sent",
    "wal.before_sync": "a WAL batch is written but not synced",
    "wal.after_sync": "the batch is synced, but not reported yet",
    "wal.before_cut": "a segment is full; the next one does not exist yet",
    "wal.after_cut": "the next segment is in place",
    "backend.before_commit": "a backend batch is about to be committed",
    "backend.after_commit": "the batch is durable, but not reported yet",
}
"""The failpoints of a running member, with the state of the disk when each is hit."""

ADOPTION_FAILPOINTS = {
    "adopt.before_build": "the directories for the new files exist",
    "adopt.after_convert": "the database is converted, but lacks the log's tail and the members",
    "adopt.after_replay": "the database is complete; there is no WAL yet",
    "adopt.before_commit": "the new files are complete; etcd's are still in place",
    "adopt.after_rename": "one more file or directory has been moved",
}
RECOVERY_FAILPOINTS = {
    "recovery.after_set_aside": "the old files are moved aside; the restored ones are not in place",
    "recovery.after_wal": "the WAL has the new origin, but the database does not",
    "recovery.before_unseal": "both have it, and the member is still sealed",
}
ALL_FAILPOINTS = FAILPOINTS | ADOPTION_FAILPOINTS | RECOVERY_FAILPOINTS

Hit = Callable[[str], None]

_ACTION = re.compile(r"(?:exit|sleep\((?P<ms>\d{1,6})\))(?:@(?P<count>[1-9]\d{0,8}))?", re.ASCII)


class UnknownFailpoint(ValueError):
    """ESKER_FAILPOINTS has an unknown failpoint or action. The message lists the valid ones."""


def ignore(name: str) -> None:
    """The `hit` function of a process with no active failpoints."""


def read_failpoints(environment: Mapping[str, str]) -> Hit:
    """Return the `hit` function that runs the actions in ESKER_FAILPOINTS.

    Raises UnknownFailpoint.
    """
    words = filter(str.strip, environment.get(ENVIRONMENT, "").split(";"))
    texts = {name.strip(): action for name, _, action in [word.partition("=") for word in words]}
    actions = {name: _parse(name, action.strip()) for name, action in texts.items()}
    # `next` on an itertools.count is atomic, so concurrent threads get distinct numbers.
    counters = {name: itertools.count(1) for name in actions}

    def hit(name: str) -> None:
        assert name in ALL_FAILPOINTS, f"failpoint {name} is hit but not registered"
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
    """Return (milliseconds to sleep or None to exit, the hit that triggers it or 0 without `@`)."""
    if name not in ALL_FAILPOINTS:
        raise UnknownFailpoint(
            f"unknown failpoint {name!r}; valid names: {', '.join(ALL_FAILPOINTS)}"
        )
    match = _ACTION.fullmatch(action)
    if match is None:
        raise UnknownFailpoint(
            f"failpoint {name}: {action!r} must be exit or sleep(MS), optionally followed by @N"
        )
    sleep_ms = int(match["ms"]) if match["ms"] else None
    return sleep_ms, int(match["count"] or 0)
