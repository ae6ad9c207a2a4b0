"""The command `space recover`: makes a full cluster writable again, with the five documented steps.

    1. read the revision            4. disarm the alarm NOSPACE
    2. compact the history          5. write a key, to prove that the cluster accepts writes
    3. defragment each member, the leader last

A defragmentation stops a member of etcd for seconds. So it begins only if all members answer and
none is behind. Each step may be interrupted and repeated: a second run does only the work that is
left. A learner keeps its file, because learners refuse to defragment.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, b64
from esker.ctl.findings import FULL_SHARE
from esker.ctl.options import Command, client, endpoints, fail
from esker.ctl.output import emit
from esker.ctl.progress import waiting
from esker.node.runtime.sizes import human_bytes

BEHIND_MAX = 1000
"""A member is behind if it has not applied this number of entries that another member has
applied.
"""
HEALTHY_SECONDS = 60.0
_POLL_SECONDS = 0.5
_SETTLED_SECONDS = 1.0

PROOF = b"eskerctl/space-recover"
"""The key that the last step writes and deletes again."""


class MemberState(NamedTuple):
    """The answer of a member to `maintenance/status`. Sizes are in bytes. `quota` is 0 if the
    answer does not have it. etcd sends it from 3.6 on.
    """

    endpoint: str
    leads: bool
    learns: bool
    revision: int
    applied: int
    size: int
    in_use: int
    quota: int


class Recovered(NamedTuple):
    """The result: the members before and after."""

    revision: int
    before: Sequence[MemberState]
    after: Sequence[MemberState]


@click.command("recover", cls=Command)
@click.option("--keep", default=0, type=click.IntRange(0), help="revisions of history to keep [0]")
@click.option("--dry-run", is_flag=True, help="show the steps, and change nothing")
@click.option("--yes", is_flag=True, help="do not ask before the first change")
def recover(*, keep: int, dry_run: bool, yes: bool) -> None:
    """Make a full cluster writable again: compact, defragment all members, disarm the alarm."""
    impatient, caller = client(), client(patient=True)
    targets = endpoints(impatient, cluster=True)
    before = _states(impatient, targets)
    revision = max(state.revision for state in before) - keep
    _tell(f"Compact the history before revision {revision}.")
    for state in _in_order(before):
        role = "the leader" if state.leads else "a follower"
        _tell(
            f"Defragment {state.endpoint}, {role}: {human_bytes(state.size)},"
            f" {human_bytes(state.in_use)} in use."
        )
    _tell("Disarm the alarm NOSPACE, and write a key.")
    if dry_run:
        return
    if not yes:
        _confirm()
    with waiting("compacting"):
        _compact(caller, revision)
        _wait_until_deleted(impatient, targets)
    for state in _in_order(before):
        with waiting(f"defragmenting {state.endpoint}"):
            caller.call("maintenance/defragment", {}, state.endpoint)
            _healthy_states(impatient, targets)
    _disarm(caller)
    _prove(caller)
    _show(Recovered(revision, before, _states(impatient, targets)))


def _confirm() -> None:
    try:
        click.confirm("Clients can no longer read older revisions. Continue?", abort=True, err=True)
    except click.Abort:
        fail("nothing was changed. Answer with y, or add --yes in a script")


def _tell(line: str) -> None:
    click.echo(line, err=True)


def _in_order(states: Sequence[MemberState]) -> list[MemberState]:
    """Return the members to defragment: the followers first, and then the leader."""
    voters = [state for state in states if not state.learns]
    return sorted(voters, key=lambda state: state.leads)


def _states(impatient: Client, targets: Sequence[str]) -> list[MemberState]:
    """Ask all members. Fail if a member does not answer or is behind."""
    try:
        answers = [(target, impatient.call("maintenance/status", {}, target)) for target in targets]
    except CallError as error:
        fail(f"a member does not answer, and all are needed for the defragmentation: {error}")
    # A member can have several URLs. Use only one of them.
    found = {answer["header"]["member_id"]: _state(target, answer) for target, answer in answers}
    states = list(found.values())
    newest = max(state.applied for state in states)
    for state in states:
        if newest - state.applied > BEHIND_MAX:
            fail(f"{state.endpoint} is {newest - state.applied} entries behind. Try again later")
    return states


def _state(endpoint: str, answer: Mapping[str, Any]) -> MemberState:
    header = answer["header"]
    size = int(answer.get("dbSize", 0))
    return MemberState(
        endpoint,
        header.get("member_id") == answer.get("leader"),
        bool(answer.get("isLearner")),
        int(header.get("revision", 0)),
        int(answer.get("raftAppliedIndex", answer.get("raftIndex", 0))),
        size,
        int(answer.get("dbSizeInUse", size)),
        int(answer.get("dbSizeQuota", 0)),
    )


def _compact(caller: Client, revision: int) -> None:
    try:
        caller.call("kv/compaction", {"revision": str(revision), "physical": True})
    except CallError as error:
        # An earlier run, or the automatic compaction, has already compacted this revision.
        if "required revision has been compacted" not in error.message:
            raise


def _wait_until_deleted(impatient: Client, targets: Sequence[str]) -> None:
    """Wait until the size in use no longer falls on any member.

    Each member deletes the compacted rows by itself, and only the member that was asked tells when
    it has finished. A defragmentation before that would copy the rows that are left, and the file
    would stay large.
    """
    sizes = [state.in_use for state in _healthy_states(impatient, targets)]
    while True:
        time.sleep(_SETTLED_SECONDS)
        before, sizes = sizes, [state.in_use for state in _healthy_states(impatient, targets)]
        if all(now >= then for now, then in zip(sizes, before, strict=True)):
            return


def _healthy_states(impatient: Client, targets: Sequence[str]) -> list[MemberState]:
    """Ask all members, until each of them answers and none is behind."""
    deadline = time.monotonic() + HEALTHY_SECONDS
    while True:
        try:
            return _states(impatient, targets)
        except click.ClickException:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_SECONDS)


def _disarm(caller: Client) -> None:
    """Disarm the alarms NOSPACE. An alarm CORRUPT stays, because it needs a repair."""
    for alarm in caller.call("maintenance/alarm", {"action": "GET"}).get("alarms", []):
        if alarm.get("alarm") == "NOSPACE":
            caller.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
        else:
            _tell(f"The alarm {alarm.get('alarm')} of member {int(alarm['memberID']):x} stays.")


def _prove(caller: Client) -> None:
    try:
        caller.call("kv/put", {"key": b64(PROOF), "value": b64(b"writable")})
        caller.call("kv/deleterange", {"key": b64(PROOF)})
    except CallError as error:
        if "space exceeded" not in error.message:
            raise
        fail(
            "the cluster is still full, because its live data need more than the quota. Delete keys"
            " (`eskerctl space` shows the largest), or raise the quota: `eskerctl quota` for esker,"
            " --quota-backend-bytes of all members for etcd"
        )


def _still_full(states: Sequence[MemberState]) -> Iterator[str]:
    """Yield a warning if the present keys alone nearly fill a member."""
    fullest = max(states, key=lambda state: state.in_use / (state.quota or math.inf))
    if fullest.quota and fullest.in_use > FULL_SHARE * fullest.quota:
        yield (
            f"But {human_bytes(fullest.in_use)} of the quota of {human_bytes(fullest.quota)} are"
            " still in use. Delete keys, or raise the quota: eskerctl quota."
        )


def _show(done: Recovered) -> None:
    rows = list(zip(done.before, done.after, strict=True))
    freed = sum(before.size - after.size for before, after in rows)
    emit(
        simple=[
            *(
                f"{before.endpoint}: {human_bytes(before.size)}, now {human_bytes(after.size)}"
                for before, after in rows
            ),
            f"The cluster accepts writes again. {human_bytes(max(0, freed))} were freed in total.",
            *_still_full(done.after),
        ],
        json=lambda: {
            "revision": done.revision,
            "freed": freed,
            "members": [
                {"endpoint": before.endpoint, "before": before.size, "after": after.size}
                for before, after in rows
            ],
        },
        fields=[("Revision", done.revision), ("Freed", freed)],
    )
