"""What a member tells its operator about a decision to wait or exit: the reason, and the way out.

Text in backticks is a command that works as printed; tests/cluster/test_operator.py runs them.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from esker.node.api.messages import Member
from esker.node.config.settings import NodeConfig
from esker.node.membership.decision import Decision, Reason
from esker.node.membership.facts import Cluster, Condition, Directory, Flags, Heard
from esker.node.storage.bootstrap import BUILDING, Directories
from esker.node.storage.damage import move_away_command


class Advice(NamedTuple):
    """`text` is for the log. `state` completes "waiting for ...", and anyone may see it.

    With `salvage`, the text continues with `node.storage.damage.salvage_advice`.
    """

    text: str
    state: str = "its peers"
    salvage: bool = False


_NOT_REPLACED = (
    "This member needs a fresh copy, and no leader has replaced it yet: {finding}. Its files are"
    " untouched, and are checked again every few seconds. "
)
_LOST_QUORUM = (
    "A repair needs a quorum of the other members, so start them. If only one is intact, restart it"
    " with --force-new-cluster, and add this one with {add}. If none is: "
)
_ADVICE = {
    Reason.LISTENING: Advice(""),
    Reason.RESTORING: Advice(
        "A restore into this directory has not finished. If it was interrupted, run it again, or"
        " give it up with `{give_up}`",
        "a restore",
    ),
    Reason.DIVERGED: Advice("{finding}"),
    Reason.SEAT_USED: Advice(
        _NOT_REPLACED + _LOST_QUORUM, "the cluster to replace it", salvage=True
    ),
    Reason.NO_SEAT: Advice(
        _NOT_REPLACED + "{heard} To give the files up, run {move}. " + _LOST_QUORUM,
        "its cluster, to be repaired",
        salvage=True,
    ),
    Reason.NO_PEERS: Advice(
        "{finding}. If this member has peers, start them first, and it repairs itself. If not: ",
        salvage=True,
    ),
    Reason.NO_REPAIR: Advice(
        "{finding}. Self-repair is off, or --force-new-cluster is set. If the other members have a"
        " quorum, change that flag, or run {move_and}`eskerctl member replace {name}`, and start"
        " this member with the printed settings. If not: ",
        salvage=True,
    ),
    Reason.MISSING_PEERS: Advice(
        "This member has no data, and starts a new cluster only once no other member can hold an"
        " existing one: {missing}. Start them, all with the same --initial-cluster and token. If"
        " one has files, see its log. If one is gone for good, remove it from --initial-cluster and"
        " restart this member",
        "the other initial members",
    ),
    Reason.NOT_A_MEMBER: Advice(
        "{cluster} has no member with the peer URLs {urls}: add it first, with {add}. To start a"
        " separate cluster, list only its members in --initial-cluster",
        "`eskerctl member add`",
    ),
    Reason.NO_RESPONSE: Advice(
        "--initial-cluster-state is existing, but no member responds at {peer_urls}. Start them, or"
        " correct --initial-cluster. To start a new, empty cluster, set the state to new",
        "its cluster",
    ),
    Reason.UNKNOWN_PEER: Advice(
        "--initial-cluster lists {peer_urls}, but {cluster} has no such peer URL. Correct the flag"
    ),
    Reason.CLAIMED: Advice(
        "This member has no data, and {cluster} has a member at its address. To join that cluster,"
        " list its members in --initial-cluster. To start a separate one, run {remove}",
        "a decision about a cluster that has its address",
    ),
    Reason.RIVAL: Advice(
        "{data_dir} was restored or has moved here, but {cluster} has a leader, and has this"
        " member's address or one of its listed peers. To serve this directory, stop those members."
        " To rejoin them without it, run {move}",
        "another cluster to stop",
    ),
    Reason.TWIN: Advice(
        "This address belongs to another cluster: {cluster} has a member here. {data_dir} was"
        " probably wiped or restored while that cluster was unreachable. This member stays down,"
        " and keeps any writes that it has taken since. To rejoin that cluster, run {move} and"
        " restart this member. To keep this directory instead, stop the other cluster, and run"
        " `{forget}`"
    ),
    Reason.DUPLICATE: Advice(
        "{data_dir} is a copy of the directory of {seat}, which another process is running. To make"
        " this a member of its own, give it its own name and URLs, and run {move} and {add}"
    ),
    Reason.FOREIGN: Advice(
        "{data_dir} belongs to {seat} of a cluster that has none of the members in"
        " --initial-cluster. To join those, run {move}. To serve this directory, remove them from"
        " that flag"
    ),
    Reason.FORCED_TWICE: Advice(
        "--force-new-cluster has already been used on another member: {cluster} is running. Remove"
        " the flag here, and run {move} and {add}"
    ),
    Reason.REMOVED: Advice(
        "This member was removed from the cluster. To add it again, run {move} and {add}, and start"
        " it with the printed settings"
    ),
}


def advise(
    config: NodeConfig,
    directory: Directory,
    decision: Decision,
    heard: Heard,
    failures: Mapping[str, str],
) -> Advice:
    """Explain a decision to be replaced, wait or exit. `failures` says why URLs are silent."""
    flags, cluster, seat = Flags.of(config), decision.cluster, decision.seat
    peers = heard.peers(flags)
    peers = {name: peers[name] for name in decision.peers} or peers
    urls = ",".join(config.initial_advertise_peer_urls)
    eskerctl = f"eskerctl{_endpoints(cluster, flags)}"
    add = shlex.join(["eskerctl", "member", "add", flags.name, f"--peer-urls={urls}", "--learner"])
    move = f"`{move_away_command(config)}`"
    advice = _ADVICE[decision.reason]
    text = advice.text.format(
        name=flags.name,
        urls=urls,
        data_dir=config.data_dir,
        finding=finding_of(config, directory, decision),
        cluster=_describe_cluster(cluster),
        seat=_describe_member(seat) if seat else "",
        heard=_describe_other(cluster),
        peer_urls=", ".join(sorted(url for each in peers.values() for url in each)) or "any URL",
        missing="; ".join(_why_missing(*peer, heard, failures) for peer in peers.items()),
        move=move,
        move_and="" if directory.condition is Condition.EMPTY else f"{move} and ",
        give_up=shlex.join(["rm", "-r", os.path.join(config.data_dir, BUILDING)]),
        forget=shlex.join(["rm", Directories.of(config).divergence_marker]),
        add=f"`{add}` (promote it once it serves)",
        remove=f"`{eskerctl} member remove {seat.ID:x}`" if seat else "",
    )
    return advice._replace(text=text)


def finding_of(config: NodeConfig, directory: Directory, decision: Decision) -> str:
    """Say why the member cannot use its data directory."""
    files = directory.state
    if directory.finding:
        return directory.finding
    if own := Cluster(files).get(files.member):
        return f"{config.data_dir} is a copy of the directory of {_describe_member(own)}"
    if seat := decision.seat:
        return f"{_describe_member(seat)} has started before, but {config.data_dir} has no data"
    return f"{config.data_dir} has no data"


def _describe_member(member: Member) -> str:
    return f"member {member.ID:x} ({member.name or 'unstarted'} at {member.peerURLs[0]})"


def _describe_cluster(cluster: Cluster | None) -> str:
    if cluster is None:
        return ""
    urls = ", ".join(member.peerURLs[0] for member in cluster.state.members)
    return f"cluster {cluster.state.cluster:x} (at {urls})"


def _describe_other(cluster: Cluster | None) -> str:
    if cluster is None:
        return "No member of its cluster responds."
    return (
        f"Only {_describe_cluster(cluster)} responds, which is a different one or does not list"
        " this member."
    )


def _endpoints(cluster: Cluster | None, flags: Flags) -> str:
    members = cluster.state.members if cluster else []
    urls = [url for m in members if flags.urls.isdisjoint(m.peerURLs) for url in m.clientURLs]
    return f" --endpoints={','.join(urls)}" if urls else ""


def _why_missing(name: str, urls: frozenset[str], heard: Heard, failures: Mapping[str, str]) -> str:
    state = heard.at(urls)
    if state is None:
        why = ", ".join(f"{url}: {failures.get(url, 'no reply')}" for url in sorted(urls))
        return f"{name} does not respond ({why})"
    return f"{name} has other flags" if state.founds else f"{name} has files"
