"""`space recover`: make a full cluster writable again, in the five documented steps.

    1. read the revision            4. disarm the NOSPACE alarm
    2. compact the history          5. write a key to verify that writes succeed
    3. defragment each member, the leader last

etcd blocks requests for seconds while it defragments, so that step starts only when every member is
up and caught up. The command is safe to interrupt and rerun. Learners are skipped, because they
reject defragmentation.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, NamedTuple

import click

from esker.ctl.client import CallError, Client, b64
from esker.ctl.findings import FULL_FRACTION
from esker.ctl.locate import locate
from esker.ctl.options import Command, fail, new_client
from esker.ctl.output import emit
from esker.ctl.progress import waiting
from esker.ctl.space_source import space_report
from esker.ctl.space_view import finding_lines
from esker.node.runtime.sizes import human_bytes

LAG_MAX = 1000
"""A member is lagging if its applied index trails another member's by more than this."""
HEALTHY_SECONDS = 60.0
FINDINGS_SHOWN = 3
_POLL_SECONDS = 0.5
_SETTLE_SECONDS = 1.0

PROBE_KEY = b"eskerctl/space-recover"
"""The key that the last step writes and then deletes."""


class MemberState(NamedTuple):
    """A member's status. Sizes are in bytes. `quota` is 0 if not reported (etcd before 3.6)."""

    endpoint: str
    is_leader: bool
    is_learner: bool
    revision: int
    applied: int
    size: int
    in_use: int
    quota: int


class Recovered(NamedTuple):
    """The compaction revision (0 if none), and the members' status before and after."""

    revision: int
    before: Sequence[MemberState]
    after: Sequence[MemberState]


@click.command("recover", cls=Command)
@click.option("--keep", default=0, type=click.IntRange(0), help="revisions of history to keep [0]")
@click.option("--dry-run", is_flag=True, help="show the steps without changing anything")
@click.option("-y", "--yes", is_flag=True, help="skip the confirmation prompt")
def recover(*, keep: int, dry_run: bool, yes: bool) -> None:
    """Make a full cluster writable again: compact, defragment all members, disarm the alarm."""
    client, untimed = new_client(), new_client(no_deadline=True)
    listed = client.call("cluster/member/list", {}).get("members", [])
    members = sorted(
        (each for each in listed if "clientURLs" in each), key=itemgetter("clientURLs")
    )
    before = _states(client, members)
    revision = max(0, max(state.revision for state in before) - keep)
    if revision:
        _log(f"Compact the history before revision {revision}.")
    else:
        _log(f"Compact nothing: --keep {keep} covers the whole history.")
    for state in _defrag_order(before):
        role = "the leader" if state.is_leader else "a follower"
        _log(
            f"Defragment {state.endpoint}, {role}: {human_bytes(state.size)},"
            f" {human_bytes(state.in_use)} in use."
        )
    _log("Disarm the NOSPACE alarm and write a test key.")
    if dry_run:
        return
    if not yes:
        _confirm()
    with waiting("compacting"):
        if revision:
            _compact(untimed, revision)
        _wait_until_deleted(client, members)
    for state in _defrag_order(before):
        with waiting(f"defragmenting {state.endpoint}"):
            untimed.call("maintenance/defragment", {}, state.endpoint)
            _healthy_states(client, members)
    _disarm(untimed)
    _verify_writable(untimed)
    _show(Recovered(revision, before, _states(client, members)))


def _confirm() -> None:
    try:
        click.confirm("Older revisions will no longer be readable. Continue?", abort=True, err=True)
    except click.Abort:
        fail("nothing was changed. Enter y to confirm, or pass --yes in a script")


def _log(line: str) -> None:
    click.echo(line, err=True)


def _defrag_order(states: Sequence[MemberState]) -> list[MemberState]:
    """Return the voters in the order to defragment them: followers first, the leader last."""
    voters = [state for state in states if not state.is_learner]
    return sorted(voters, key=lambda state: state.is_leader)


def _states(client: Client, members: Sequence[Mapping[str, Any]]) -> list[MemberState]:
    """Return every member's status. Fail if any is down or lagging."""
    try:
        states = [_state(*locate(client, member)) for member in members]
    except CallError as error:
        fail(f"a member is unreachable, and defragmentation needs all of them: {error}")
    newest = max(state.applied for state in states)
    for state in states:
        if newest - state.applied > LAG_MAX:
            fail(f"{state.endpoint} is {newest - state.applied} entries behind. Try again later")
    return states


def _state(endpoint: str, response: Mapping[str, Any]) -> MemberState:
    header = response["header"]
    size = int(response.get("dbSize", 0))
    return MemberState(
        endpoint,
        header.get("member_id") == response.get("leader"),
        bool(response.get("isLearner")),
        int(header.get("revision", 0)),
        int(response.get("raftAppliedIndex", response.get("raftIndex", 0))),
        size,
        int(response.get("dbSizeInUse", size)),
        int(response.get("dbSizeQuota", 0)),
    )


def _compact(client: Client, revision: int) -> None:
    try:
        client.call("kv/compaction", {"revision": str(revision), "physical": True})
    except CallError as error:
        # An earlier run or auto-compaction got there first.
        if "required revision has been compacted" not in error.message:
            raise


def _wait_until_deleted(client: Client, members: Sequence[Mapping[str, Any]]) -> None:
    """Wait until the size in use has stopped falling on every member.

    Each member deletes compacted rows on its own, and only the one that took the request reports
    completion. Defragmenting earlier would copy the remaining rows and leave the file large.
    """
    sizes = [state.in_use for state in _healthy_states(client, members)]
    while True:
        time.sleep(_SETTLE_SECONDS)
        before, sizes = sizes, [state.in_use for state in _healthy_states(client, members)]
        if all(now >= then for now, then in zip(sizes, before, strict=True)):
            return


def _healthy_states(client: Client, members: Sequence[Mapping[str, Any]]) -> list[MemberState]:
    """Poll until every member is up and caught up."""
    deadline = time.monotonic() + HEALTHY_SECONDS
    while True:
        try:
            return _states(client, members)
        except click.ClickException:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_SECONDS)


def _disarm(client: Client) -> None:
    """Disarm NOSPACE alarms. CORRUPT alarms stay active, because they need a repair."""
    for alarm in client.call("maintenance/alarm", {"action": "GET"}).get("alarms", []):
        if alarm.get("alarm") == "NOSPACE":
            client.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
        else:
            _log(
                f"The {alarm.get('alarm')} alarm on member {int(alarm['memberID']):x} stays active."
            )


def _verify_writable(client: Client) -> None:
    try:
        client.call("kv/put", {"key": b64(PROBE_KEY), "value": b64(b"writable")})
        client.call("kv/deleterange", {"key": b64(PROBE_KEY)})
    except CallError as error:
        if "space exceeded" not in error.message:
            raise
        fail("\n".join(["the cluster is still full. This is what remains:", *_advice()]))


def _advice() -> Iterator[str]:
    """Yield what fills a database that compaction and defragmentation did not empty."""
    try:
        findings = [each for each in space_report()["findings"] if not each["normal"]]
    except CallError as error:
        yield f"Could not analyze it: {error}. Try `eskerctl space`."
        findings = []
    for finding in findings[:FINDINGS_SHOWN]:
        yield from finding_lines(finding)
    yield (
        "You can also raise the quota: `eskerctl quota` for esker, --quota-backend-bytes on every"
        " member for etcd."
    )


def _still_full(states: Sequence[MemberState]) -> Iterator[str]:
    """Yield a warning if what remains nearly fills a member's quota."""
    fullest = max(states, key=lambda state: state.in_use / (state.quota or math.inf))
    if fullest.quota and fullest.in_use > FULL_FRACTION * fullest.quota:
        yield (
            f"However, {human_bytes(fullest.in_use)} of the {human_bytes(fullest.quota)} quota is"
            " still in use:"
        )
        yield from _advice()


def _show(done: Recovered) -> None:
    rows = list(zip(done.before, done.after, strict=True))
    freed = sum(before.size - after.size for before, after in rows)
    emit(
        simple=chain(
            (
                f"{before.endpoint}: {human_bytes(before.size)}, now {human_bytes(after.size)}"
                for before, after in rows
            ),
            [f"The cluster accepts writes again. Freed {human_bytes(max(0, freed))} in total."],
            _still_full(done.after),
        ),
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
