"""Undo, space recovery and queues for the web console, with the code of eskerctl's commands.

A job keeps no state: the console asks for a preview, and then names what it saw in that preview.
`eskerctl ui` calls `run`, and a member runs this module as a child process
(`node/services/jobs.py`).
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from esker.client import BlockingClient, Error, KeyValue, Unavailable, connect_blocking
from esker.ctl.ui import inventory
from esker.doctor.recovery import NotReady, Recovery
from esker.objects.units import human_bytes
from esker.protocol.console_messages import JobRequest
from esker.protocol.messages import RangeRequest
from esker.protocol.rpcs import RANGE
from esker.protocol.status import INVALID_ARGUMENT, OUT_OF_RANGE
from esker.snapshots.reporter import SILENT
from esker.undo.plan import Action, LeaseOptions, Reason, make_plan
from esker.undo.writer import Writer, batches

KEYS_MAX, BYTES_MAX = 1000, 16 << 20
"""A job runs on the member's machine, outside its memory budget."""
_KEYS_SHOWN = 5
_TXN_OPS = 128


def run(client: BlockingClient, request: JobRequest, *, is_esker: bool) -> bytes:
    """Return the result as JSON. Raises the client's errors."""
    if request.job == "undo":
        return msgspec.json.encode(_undo(client, request))
    if step := inventory.STEPS.get(request.job):
        return msgspec.json.encode(step(client, request))
    try:
        recovery = Recovery(client, client.with_options(timeout=None), 0, relayed=is_esker)
        return msgspec.json.encode(_recover(recovery, request))
    except NotReady as error:
        raise Unavailable(str(error)) from error


def _recover(recovery: Recovery, request: JobRequest) -> object:
    match request.job:
        case "plan":
            return {"revision": recovery.revision, "order": [str(m.id) for m in recovery.order]}
        case "compact":
            recovery.compact(request.revision)
        case "defragment":
            for state in recovery.order:
                if state.id == request.member:
                    size = recovery.defragment(state).size
                    return f"{human_bytes(state.size)}, now {human_bytes(size)}"
            raise NotReady("the member is unreachable")
        case "reopen":
            recovery.reopen(SILENT)
        case _:
            raise Error(f"unknown job {request.job!r}", INVALID_ARGUMENT)
    return ""


def _undo(client: BlockingClient, request: JobRequest) -> dict[str, Any]:
    """Preview an undo or, given the revision of a preview, plan it again and write it."""
    seen = request.previewed or client.call(RANGE, RangeRequest(request.key, limit=1)).revision
    sides = (_pairs(client, request, revision) for revision in (request.revision, seen))
    plan = make_plan(client, next(sides), next(sides), LeaseOptions())
    work, writer = list(batches(plan.changes, _TXN_OPS)), Writer(client)
    for batch in work if request.previewed else ():
        writer.write(batch)
    return {
        "previewed": seen,
        "changes": len(plan.changes),
        "transactions": len(work),
        "held": sum(change.held for change in plan.changes),
        "done": writer.done,
        "actions": _groups({change.key: change.action for change in plan.changes}),
        "skipped": _groups(plan.skipped | writer.skipped),
    }


def _pairs(client: BlockingClient, request: JobRequest, revision: int) -> Iterator[KeyValue]:
    pairs = client.range(request.key, request.range_end or request.key + b"\0", revision=revision)
    size = 0
    for number, pair in enumerate(pairs):
        size += len(pair.key) + len(pair.value)
        if number == KEYS_MAX or size > BYTES_MAX:
            limit = f"{KEYS_MAX:,} keys or {BYTES_MAX >> 20} MiB"
            raise Error(f"the console compares up to {limit}", OUT_OF_RANGE)
        yield pair


def _groups(keys: Mapping[bytes, Action | Reason]) -> list[dict[str, Any]]:
    """Count the keys of each kind, and name the first. Values may be secrets, so none is shown."""
    return [
        {"name": kind.name, "text": kind.value, "count": len(found), "keys": found[:_KEYS_SHOWN]}
        for kind in (*reversed(Action), *Reason)
        if (found := [key for key, each in keys.items() if each is kind])
    ]


def _main(endpoint: str) -> int:
    """Read a request from stdin, and print its result. An error's status is 100 plus its code."""
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=JobRequest)
    try:
        with connect_blocking(endpoint) as client:
            sys.stdout.buffer.write(run(client, request, is_esker=True))
    except Error as error:
        sys.stdout.buffer.write(error.message.encode())
        return 100 + error.code
    return 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1]))
