"""`member list|add|remove|replace|update|promote` and `move-leader`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress

import click

from esker.client import BlockingClient, Error, OutcomeUnknown, Unavailable, rpcs
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    connection_flags,
    error_text,
    fail,
    new_client,
    setting,
    takes,
)
from esker.ctl.output import BLANK, Field, as_json, display_id, emit, emit_response, header_fields
from esker.ctl.parsing import Command, Group
from esker.doctor.locate import MemberUnreachable, locate
from esker.protocol import messages as m

REPLACE_SECONDS = 30.0
"""How long `replace` retries each step. The cluster accepts a membership change only while its
members are healthy, and a member counts as healthy only a few seconds after it connects.
"""
TITLES = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")

Members = m.MemberListResponse | m.MemberAddResponse


@click.group("member", cls=Group)
def member() -> None:
    """Manage cluster membership."""


@member.command("list")
@click.option("--consistency", default="l", help="l: linearizable, s: serializable (no quorum)")
def member_list(consistency: str) -> None:
    """List the members and their addresses."""
    if consistency not in ("l", "s"):
        fail(f'unknown consistency flag "{consistency}"', BAD_FEATURE)
    try:
        response = new_client().call(rpcs.MEMBER_LIST, m.MemberListRequest(consistency == "l"))
    except Unavailable as error:
        if consistency == "s":
            raise
        hint = "If the cluster has no quorum, --consistency=s shows one member's list."
        fail(f"{error_text(error)}\n{hint}")
    emit(
        simple=(", ".join(row) for row in _rows(response)),
        json=lambda: _as_etcdctl(response),
        fields=_fields(response),
        table=(TITLES, _rows(response)),
        protobuf=response,
    )


def _as_etcdctl(response: Members) -> object:
    """With --hex, the IDs are hexadecimal strings."""
    result = as_json(response)
    if setting("hex", False):
        for message in (result["header"], result.get("member", {}), *result.get("members", [])):
            for name in message.keys() & {"cluster_id", "member_id", "ID"}:
                message[name] = f"{message[name]:x}"
    return result


def _show(response: Members, lines: list[str]) -> None:
    emit(
        simple=lines,
        json=lambda: _as_etcdctl(response),
        fields=_fields(response),
        protobuf=response,
    )


def _rows(response: Members) -> Iterator[list[str]]:
    for one in response.members:
        yield [
            f"{one.ID:x}",
            "started" if one.name else "unstarted",
            one.name,
            ",".join(one.peerURLs),
            ",".join(one.clientURLs),
            str(one.isLearner).lower(),
        ]


def _fields(response: Members) -> Iterator[Field]:
    yield from header_fields(response)
    for one in response.members:
        yield "ID", display_id(one.ID)
        yield "Name", one.name
        yield from (("PeerURL", url) for url in one.peerURLs)
        yield from (("ClientURL", url) for url in one.clientURLs)
        yield "IsLearner", one.isLearner
        yield BLANK


# Changes

PEER_URLS = click.option("--peer-urls", default="", help="comma-separated peer URLs")


def _find(arg: str) -> m.Member:
    """Return the member that has this name or hexadecimal ID. A name such as `db1` is both, so the
    list decides. An unknown ID is returned as a member without URLs, for the server to reject.
    """
    member_id = int(arg, 16) if re.fullmatch("(0x)?[0-9a-fA-F]{1,16}", arg) else None
    # A stale list could give a name the ID of a member that has been replaced since.
    listed = new_client(table=False).call(rpcs.MEMBER_LIST, m.MemberListRequest(True)).members
    found = [one for one in listed if member_id == one.ID or (arg and one.name == arg)]
    if len(found) > 1:
        choices = " or ".join(f"{one.ID:016x}" for one in found)
        fail(f"{arg} could mean more than one member: give its ID, {choices}", BAD_ARGUMENTS)
    if found:
        return found[0]
    if member_id is None:
        fail(f"no member has the name or ID {arg!r}: see `eskerctl member list`", BAD_ARGUMENTS)
    return m.Member(member_id)


def _urls(peer_urls: str) -> list[str]:
    if not peer_urls:
        fail("member peer urls not provided", BAD_ARGUMENTS)
    return peer_urls.split(",")


def _change_line(response: Members, member_id: int, verb: str) -> str:
    """Return the line that reports a change. `verb` is, for example, `added to`."""
    return f"Member {member_id:16x} {verb} cluster {response.header.cluster_id:16x}"


@member.command("add")
@ARGS
@PEER_URLS
@click.option("--learner", is_flag=True, help="add it as a non-voting learner")
def add(args: Sequence[str], peer_urls: str, learner: bool) -> None:
    """Add a member and print the settings to start it with: member add <name>."""
    if len(args) != 1:
        urls = [f", did you mean --peer-urls={arg}" for arg in args if arg[:4] == "http"]
        problem = "too many arguments" + "".join(urls)
        fail(problem if args else "member name not provided", BAD_ARGUMENTS)
    request = m.MemberAddRequest(_urls(peer_urls), learner)
    _show_added(args[0], new_client(table=False).call(rpcs.MEMBER_ADD, request))


def _show_added(name: str, response: m.MemberAddResponse) -> None:
    added = response.member
    assert added is not None, "the response names the new member"
    initial = ",".join(
        f"{name if one.ID == added.ID else one.name}={url}"
        for one in response.members
        for url in one.peerURLs
    )
    lines = [
        _change_line(response, added.ID, "added as learner to" if added.isLearner else "added to"),
        "",
        f'ETCD_NAME="{name}"',
        f'ETCD_INITIAL_CLUSTER="{initial}"',
        f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{",".join(added.peerURLs)}"',
        'ETCD_INITIAL_CLUSTER_STATE="existing"',
    ]
    _show(response, lines)


@member.command("replace")
@takes("name_or_id", error="member name not provided")
def replace(name_or_id: str) -> None:
    """Replace a member whose data is corrupt or lost: member replace <name or ID>.

    Removes the member, clears its alarms, and adds it back with a new ID and the same peer URLs.
    Then start it with an empty data directory and the printed settings; it will catch up from the
    leader.
    """
    old = _find(name_or_id)
    if not old.name:
        fail(f"no member that has started has the name or ID {name_or_id!r}", BAD_ARGUMENTS)
    client = _survivor_of(old).with_options(retry_timeout=REPLACE_SECONDS)
    is_removed = False
    try:
        client.call(rpcs.MEMBER_REMOVE, m.MemberRemoveRequest(old.ID))
        is_removed = True
        for alarm in client.call(rpcs.ALARM).alarms:
            if alarm.memberID == old.ID:
                request = m.AlarmRequest(m.AlarmAction.DEACTIVATE, old.ID, alarm.alarm)
                client.call(rpcs.ALARM, request, idempotent=True)
        _show_added(old.name, client.call(rpcs.MEMBER_ADD, m.MemberAddRequest(old.peerURLs)))
    except Error as error:
        if is_removed or isinstance(error, OutcomeUnknown):
            error.add_note(_how_to_finish(old, client.endpoints))
        raise


def _survivor_of(old: m.Member) -> BlockingClient:
    """Return a client for another voter, if one responds. `old` stops when it is removed."""
    client = new_client()
    for other in client.call(rpcs.MEMBER_LIST).members:
        if other.ID != old.ID and not other.isLearner:
            with suppress(MemberUnreachable):
                url, status = locate(client, other)
                if status.leader:
                    return client.at(url)
    return client


def _how_to_finish(old: m.Member, endpoints: Sequence[str]) -> str:
    flags = [flag for flag in connection_flags() if not flag.startswith("--endpoints=")]
    eskerctl = shlex.join(["eskerctl", f"--endpoints={','.join(endpoints)}", *flags])
    add = shlex.join(["member", "add", old.name, f"--peer-urls={','.join(old.peerURLs)}"])
    return (
        f"The replacement is not complete. If `member list` no longer has {old.peerURLs[0]}, run"
        f" this, and then check `alarm list`:\n{eskerctl} {add}"
    )


@member.command("remove")
@takes("name_or_id", error="member ID is not provided")
def remove(name_or_id: str) -> None:
    """Remove a member from the cluster: member remove <name or ID>."""
    request = m.MemberRemoveRequest(_find(name_or_id).ID)
    response = new_client().call(rpcs.MEMBER_REMOVE, request)
    _show(response, [_change_line(response, request.ID, "removed from")])


@member.command("update")
@takes("name_or_id", error="member ID is not provided")
@PEER_URLS
def update(name_or_id: str, peer_urls: str) -> None:
    """Change the peer URLs of a member: member update <name or ID>."""
    urls = _urls(peer_urls)
    request = m.MemberUpdateRequest(_find(name_or_id).ID, urls)
    response = new_client().call(rpcs.MEMBER_UPDATE, request)
    _show(response, [_change_line(response, request.ID, "updated in")])


@member.command("promote")
@takes("name_or_id", error="member ID is not provided")
def promote(name_or_id: str) -> None:
    """Promote a learner to a voting member: member promote <name or ID>."""
    request = m.MemberPromoteRequest(_find(name_or_id).ID)
    response = new_client().call(rpcs.MEMBER_PROMOTE, request)
    _show(response, [_change_line(response, request.ID, "promoted in")])


@click.command("move-leader", cls=Command)
@takes("name_or_id", error="move-leader command needs 1 argument")
def move_leader(name_or_id: str) -> None:
    """Transfer leadership to a member: move-leader <name or ID>."""
    target = _find(name_or_id).ID
    client = new_client()
    for candidate in map(client.at, client.endpoints):
        try:
            status = candidate.call(rpcs.STATUS)
        except Unavailable as error:
            click.echo(f"Skipping an endpoint: {error}", err=True)
            continue
        if status.leader and status.leader == status.header.member_id:
            response = candidate.call(rpcs.MOVE_LEADER, m.MoveLeaderRequest(target))
            line = f"Leadership transferred from {status.leader:x} to {target:x}"
            emit_response(response, [line])
            return
    fail(f"no leader endpoint given at {list(client.endpoints)}", BAD_ARGUMENTS)
