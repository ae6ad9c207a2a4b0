"""`member list|add|remove|replace|update|promote`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError, is_retryable
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_FEATURE,
    Group,
    fail,
    new_client,
    parse_int,
    setting,
    single_arg,
)
from esker.ctl.output import BLANK, Field, display_id, emit, header_fields, with_numbers

HEALTHY_SECONDS = 30.0
"""How long to retry a membership change. The cluster accepts one only while its members are
healthy, and a member counts as healthy only a few seconds after it connects.
"""
RETRY_SECONDS = 0.5
TRANSIENT_ERRORS = ("etcdserver: unhealthy cluster", "etcdserver: no leader")
"""Errors after which nothing has changed and a retry may succeed."""
TITLES = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")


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
        response = new_client().call("cluster/member/list", {"linearizable": consistency == "l"})
    except CallError as error:
        if consistency == "s" or not is_retryable(error):
            raise
        fail(f"{error}\nIf the cluster has no quorum, --consistency=s shows one member's list.")
    emit(
        simple=(", ".join(row) for row in _rows(response)),
        json=lambda: _as_json(response),
        fields=_fields(response),
        table=(TITLES, _rows(response)),
        protobuf=("MemberListResponse", response),
    )


def _as_json(response: Mapping[str, Any]) -> Any:
    """Return a response as etcdctl prints it: with --hex, the IDs are hexadecimal strings."""
    result = with_numbers(response)
    if setting("hex", False):
        for message in (result["header"], result.get("member", {}), *result.get("members", [])):
            for name in message.keys() & {"cluster_id", "member_id", "ID"}:
                message[name] = f"{message[name]:x}"
    return result


def _show(message: str, response: Mapping[str, Any], lines: list[str]) -> None:
    emit(
        simple=lines,
        json=lambda: _as_json(response),
        fields=_fields(response),
        protobuf=(message, response),
    )


def _rows(response: Mapping[str, Any]) -> Iterator[list[str]]:
    for one in response.get("members", []):
        name = one.get("name", "")
        yield [
            f"{int(one['ID']):x}",
            "started" if name else "unstarted",
            name,
            ",".join(one.get("peerURLs", [])),
            ",".join(one.get("clientURLs", [])),
            str(one.get("isLearner", False)).lower(),
        ]


def _fields(response: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(response)
    for one in response.get("members", []):
        yield "ID", display_id(one["ID"])
        yield "Name", one.get("name", "")
        yield from (("PeerURL", url) for url in one.get("peerURLs", []))
        yield from (("ClientURL", url) for url in one.get("clientURLs", []))
        yield "IsLearner", one.get("isLearner", False)
        yield BLANK


# Changes

PEER_URLS = click.option("--peer-urls", default="", help="comma-separated peer URLs")


def _member_id(args: Sequence[str]) -> int:
    arg = single_arg(args, "member ID is not provided")
    return parse_int(arg, "bad member ID arg ({}), expecting ID in Hex", base=16, signed=False)


def _urls(peer_urls: str) -> list[str]:
    if not peer_urls:
        fail("member peer urls not provided", BAD_ARGUMENTS)
    return peer_urls.split(",")


def _change_line(response: Mapping[str, Any], member_id: int, verb: str) -> str:
    """Return the line that reports a change. `verb` is, for example, `added to`."""
    cluster_id = int(response["header"]["cluster_id"])
    return f"Member {member_id:16x} {verb} cluster {cluster_id:16x}"


def _change(path: str, member_id: int, verb: str, **body: Any) -> None:
    """Change an existing member and print the response."""
    response = new_client(table=False).call(path, {"ID": str(member_id), **body})
    line = _change_line(response, member_id, verb)
    _show("MemberListResponse", response, [line])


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
    urls = _urls(peer_urls)
    response = new_client(table=False).call(
        "cluster/member/add", {"peerURLs": urls, "isLearner": learner}
    )
    _show_added(args[0], response)


def _show_added(name: str, response: Mapping[str, Any]) -> None:
    added = response["member"]
    initial = ",".join(
        f"{name if one['ID'] == added['ID'] else one.get('name', '')}={url}"
        for one in response.get("members", [])
        for url in one.get("peerURLs", [])
    )
    verb = "added as learner to" if added.get("isLearner") else "added to"
    lines = [
        _change_line(response, int(added["ID"]), verb),
        "",
        f'ETCD_NAME="{name}"',
        f'ETCD_INITIAL_CLUSTER="{initial}"',
        f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{",".join(added["peerURLs"])}"',
        'ETCD_INITIAL_CLUSTER_STATE="existing"',
    ]
    _show("MemberAddResponse", response, lines)


@member.command("replace")
@ARGS
def replace(args: Sequence[str]) -> None:
    """Replace a member whose data is corrupt or lost: member replace <name>.

    Removes the member, clears its alarms, and adds it back with a new ID and the same peer URLs.
    Then start it with an empty data directory and the printed settings; it will catch up from the
    leader.
    """
    name = single_arg(args, "member name not provided")
    listed = new_client(table=False).call("cluster/member/list", {}).get("members", [])
    matches = [one for one in listed if one.get("name") == name]
    if len(matches) != 1:
        fail(f"{len(matches)} members have the name {name}", BAD_ARGUMENTS)
    (old,) = matches
    _call_when_healthy("cluster/member/remove", {"ID": old["ID"]})
    for alarm in _call_when_healthy("maintenance/alarm", {"action": "GET"}).get("alarms", []):
        if alarm.get("memberID") == old["ID"]:
            _call_when_healthy("maintenance/alarm", {**alarm, "action": "DEACTIVATE"})
    response = _call_when_healthy("cluster/member/add", {"peerURLs": old["peerURLs"]})
    _show_added(name, response)


def _call_when_healthy(path: str, body: Mapping[str, Any]) -> Any:
    """Retry a request until the cluster accepts it.

    Membership changes are rejected for a while after another change or a member start. If the
    removed member was the leader, every request fails until a new one is elected.
    """
    deadline = time.monotonic() + HEALTHY_SECONDS
    while True:
        try:
            return new_client(table=False).call(path, body)
        except CallError as error:
            if error.message not in TRANSIENT_ERRORS or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_SECONDS)


@member.command("remove")
@ARGS
def remove(args: Sequence[str]) -> None:
    """Remove a member from the cluster: member remove <member ID>."""
    _change("cluster/member/remove", _member_id(args), "removed from")


@member.command("update")
@ARGS
@PEER_URLS
def update(args: Sequence[str], peer_urls: str) -> None:
    """Change the peer URLs of a member: member update <member ID>."""
    _change("cluster/member/update", _member_id(args), "updated in", peerURLs=_urls(peer_urls))


@member.command("promote")
@ARGS
def promote(args: Sequence[str]) -> None:
    """Promote a learner to a voting member: member promote <member ID>."""
    _change("cluster/member/promote", _member_id(args), "promoted in")
