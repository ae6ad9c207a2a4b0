"""The commands `member list|add|remove|replace|update|promote`: show and change the members."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from esker.ctl.client import CallError
from esker.ctl.options import (
    BAD_ARGUMENTS,
    WORDS,
    Group,
    client,
    fail,
    only_word,
    parse_int,
    setting,
)
from esker.ctl.output import BLANK, Field, emit, emit_answer, header_fields, numbered

HEALTHY_SECONDS = 30.0
"""The longest time to wait until the cluster accepts a change. It accepts a change only if its
members are healthy, and a member is healthy only a few seconds after it has connected.
"""
RETRY_SECONDS = 0.5
NOT_YET = ("etcdserver: unhealthy cluster", "etcdserver: no leader")
"""The cluster has done nothing, and may accept the same request later."""
TITLES = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")


@click.group("member", cls=Group)
def member() -> None:
    """Show and change the members of the cluster."""


@member.command("list")
def member_list() -> None:
    """Show all members with their addresses."""
    answer = client().call("cluster/member/list", {})
    emit(
        simple=(", ".join(row) for row in _rows(answer)),
        json=lambda: _with_hex(answer) if setting("hex", False) else numbered(answer),
        fields=_fields(answer),
        table=(TITLES, _rows(answer)),
        protobuf=("MemberListResponse", answer),
    )


def _with_hex(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Return the list of members with ids in hexadecimal, in the form that etcdctl uses."""
    header = numbered(answer["header"])
    ids = {name: f"{header[name]:x}" for name in ("cluster_id", "member_id")}
    members = [
        {
            "ID": f"{int(one['ID']):x}",
            "name": one.get("name", ""),
            "peerURLs": one.get("peerURLs"),
            "clientURLS": one.get("clientURLs"),
        }
        for one in answer["members"]
    ]
    return {"header": {**ids, "raft_term": header["raft_term"]}, "members": members}


def _rows(answer: Mapping[str, Any]) -> Iterator[list[str]]:
    for one in answer.get("members", []):
        name = one.get("name", "")
        yield [
            f"{int(one['ID']):x}",
            "started" if name else "unstarted",
            name,
            ",".join(one.get("peerURLs", [])),
            ",".join(one.get("clientURLs", [])),
            str(one.get("isLearner", False)).lower(),
        ]


def _fields(answer: Mapping[str, Any]) -> Iterator[Field]:
    yield from header_fields(answer)
    for one in answer.get("members", []):
        yield "ID", int(one["ID"])
        yield "Name", one.get("name", "")
        yield from (("PeerURL", url) for url in one.get("peerURLs", []))
        yield from (("ClientURL", url) for url in one.get("clientURLs", []))
        yield "IsLearner", one.get("isLearner", False)
        yield BLANK


# Changes

PEER_URLS = click.option("--peer-urls", default="", help="comma-separated peer URLs")


def _member_id(words: Sequence[str]) -> int:
    word = only_word(words, "member ID is not provided")
    return parse_int(word, "bad member ID arg ({}), expecting ID in Hex", base=16, signed=False)


def _urls(peer_urls: str) -> list[str]:
    if not peer_urls:
        fail("member peer urls not provided", BAD_ARGUMENTS)
    return peer_urls.split(",")


def _change_line(answer: Mapping[str, Any], member_id: int, verb: str) -> str:
    """Return the line that reports a change. `verb` is, for example, `added to`."""
    cluster_id = int(answer["header"]["cluster_id"])
    return f"Member {member_id:16x} {verb} cluster {cluster_id:16x}"


def _change(path: str, member_id: int, verb: str, **body: Any) -> None:
    """Change a member that exists, and show the answer."""
    answer = client(table=False).call(path, {"ID": str(member_id), **body})
    line = _change_line(answer, member_id, verb)
    emit_answer("MemberListResponse", answer, [line], _fields(answer))


@member.command("add")
@WORDS
@PEER_URLS
@click.option("--learner", is_flag=True, help="add it as a learner, without a vote")
def add(words: Sequence[str], peer_urls: str, learner: bool) -> None:
    """Add a member, and print the settings to start it with: member add <name>."""
    if len(words) != 1:
        urls = [f", did you mean --peer-urls={word}" for word in words if word[:4] == "http"]
        problem = "too many arguments" + "".join(urls)
        fail(problem if words else "member name not provided", BAD_ARGUMENTS)
    urls = _urls(peer_urls)
    answer = client(table=False).call(
        "cluster/member/add", {"peerURLs": urls, "isLearner": learner}
    )
    _show_added(words[0], answer)


def _show_added(name: str, answer: Mapping[str, Any]) -> None:
    added = answer["member"]
    initial = ",".join(
        f"{name if one['ID'] == added['ID'] else one.get('name', '')}={url}"
        for one in answer.get("members", [])
        for url in one.get("peerURLs", [])
    )
    lines = [
        _change_line(answer, int(added["ID"]), "added to"),
        "",
        f'ETCD_NAME="{name}"',
        f'ETCD_INITIAL_CLUSTER="{initial}"',
        f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{",".join(added["peerURLs"])}"',
        'ETCD_INITIAL_CLUSTER_STATE="existing"',
    ]
    emit_answer("MemberAddResponse", answer, lines, _fields(answer))


@member.command("replace")
@WORDS
def replace(words: Sequence[str]) -> None:
    """Replace a member whose data are damaged or lost: member replace <name>.

    The command removes the member, adds it under a new id with the same peer URLs, and clears the
    alarms about it. After that, start the member on an empty data directory with the printed
    settings. The other members send it their data.
    """
    name = only_word(words, "member name not provided")
    listed = client(table=False).call("cluster/member/list", {}).get("members", [])
    named = [one for one in listed if one.get("name") == name]
    if len(named) != 1:
        fail(f"{len(named)} members have the name {name}", BAD_ARGUMENTS)
    (old,) = named
    _when_healthy("cluster/member/remove", {"ID": old["ID"]})
    for alarm in _when_healthy("maintenance/alarm", {"action": "GET"}).get("alarms", []):
        if alarm.get("memberID") == old["ID"]:
            _when_healthy("maintenance/alarm", {**alarm, "action": "DEACTIVATE"})
    answer = _when_healthy("cluster/member/add", {"peerURLs": old["peerURLs"]})
    _show_added(name, answer)


def _when_healthy(path: str, body: Mapping[str, Any]) -> Any:
    """Repeat a request until the cluster accepts it. The cluster refuses changes of its members
    for a while after another change or after the start of a member. If the removed member was the
    leader, it refuses all requests until the others have elected a new one.
    """
    deadline = time.monotonic() + HEALTHY_SECONDS
    while True:
        try:
            return client(table=False).call(path, body)
        except CallError as error:
            if error.message not in NOT_YET or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_SECONDS)


@member.command("remove")
@WORDS
def remove(words: Sequence[str]) -> None:
    """Remove a member from the cluster: member remove <member ID>."""
    _change("cluster/member/remove", _member_id(words), "removed from")


@member.command("update")
@WORDS
@PEER_URLS
def update(words: Sequence[str], peer_urls: str) -> None:
    """Change the peer URLs of a member: member update <member ID>."""
    _change("cluster/member/update", _member_id(words), "updated in", peerURLs=_urls(peer_urls))


@member.command("promote")
@WORDS
def promote(words: Sequence[str]) -> None:
    """Make a learner a voting member: member promote <member ID>."""
    _change("cluster/member/promote", _member_id(words), "promoted in")
