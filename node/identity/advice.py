"""What a member tells its operator about a decision to wait or exit: the reason, and the way out.

Its log, its `/readyz` and `eskerctl doctor` all show this text, in which backticks enclose a
command that works as printed.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import CHECK_VOLUMES, Directories
from esker.node.identity.decide import Decision, Row, concerns, has_data
from esker.node.identity.description import RunningEtcd, State, Urls, Waiting, is_damaged
from esker.node.identity.facts import Cause, Condition, Files, Flags, Heard
from esker.node.storage.damage import move_away_command
from esker.protocol.messages import Member
from esker.raft.wal.disk import Disk


class Advice(NamedTuple):
    """`state` completes "waiting for ...". `text` is empty if the wait needs no operator.

    Anyone may see those two. `damage` is only for the log, because it may name a key. If there is
    any, the text continues with what can be saved. `is_final`: only an operator can end the wait.
    """

    state: str
    text: str = ""
    is_sealed: bool = False
    damage: str = ""
    is_final: bool = False

    @property
    def reason(self) -> str:
        return f"{'sealed, and ' if self.is_sealed else ''}waiting for {self.state}"

    @property
    def for_log(self) -> str:
        return f"{self.damage}. {self.text}" if self.damage else self.text


CONVERSION = Advice("the conversion of etcd's data")
COPY = Advice(
    "a copy of the data from the leader",
    "That takes a while for a large database. A failed transfer is logged, and retried",
)
_RECOVERY_PATHS = (
    *("wal-dir", "secret-file", "peer-cert-file", "peer-key-file", "peer-trusted-ca-file"),
    *("peer-client-cert-file", "peer-client-key-file"),
)
_ADD = "(once it runs, let it vote with member promote)"
_NOT_REPAIRED = Advice(
    "a repair",
    "This member needs a fresh copy, and no leader has replaced it yet: {finding}. {check}"
    " {seatless}A repair needs a quorum of the other members, so start any that are down. If their"
    " data is lost too, {recover}.",
)
_ADVICE = {
    Row.LISTENING: Advice("its peers"),
    Row.CHANGING: Advice("its data directory", "{finding}"),
    Row.FORCE_REFUSED: Advice(
        "",
        "--force-new-cluster is set, but {obstacle}. The files are untouched. Restart this member"
        " without the flag{to_insist}",
    ),
    Row.MISSING_VOTERS: Advice(
        "the other members",
        "The {cluster} lists this member, but {missing}. This member may have run before"
        " and been wiped, and then the only copy of some writes may be there. Start the other"
        " members. If their data is lost, {recover}",
    ),
    Row.NO_REPAIR: Advice("", "{finding}. {check} {not_repaired}"),
    Row.SEAT_USED: _NOT_REPAIRED,
    Row.NO_SEAT: _NOT_REPAIRED,
    Row.LISTED: Advice(
        "its cluster to add it",
        "This member is not part of {cluster}. Its leader adds the members in the cluster spec, one"
        " at a time. If that takes long, check that the other members have a quorum, and the same"
        " --cluster-spec",
    ),
    Row.REMOVED: Advice("", "This member was removed from the cluster. To add it again, {join}"),
    Row.CLAIMED: Advice(
        "a place in a running cluster",
        "{unborn}, and {cluster} is running at a listed peer, or has a member at this address."
        " {check} To join it, {join}. To start another cluster here, stop all its members, or"
        " remove this address from it and its members from --initial-cluster",
    ),
    Row.NOT_A_FOUNDER: Advice(
        "its cluster",
        "{unborn}, and no cluster responds{peer_urls}. {check} Start the members that have the"
        " data, or run `{restore}`. To start a new, EMPTY cluster, restart"
        " this member{to_found}",
    ),
    Row.MISSING_PEERS: Advice(
        "the other initial members",
        "{unborn}, and {missing}. A new or restored cluster starts once all its members are up,"
        " with the same list and token, and either empty or restored from the same file. If there"
        " was a cluster, bring back a member that has its data. To start without a member, leave it"
        " out of --initial-cluster, also when you restore",
    ),
    Row.OTHER_FOUNDER: Advice(
        "a peer to start the cluster",
        "{unborn}. All members are up, and {founder} starts the cluster; see its log",
    ),
    Row.DUPLICATE: Advice(
        "a directory of its own",
        "{data_dir} is a copy of the directory of {seat}, which another process is running. To make"
        " this a member of its own, give it its own name and URLs, and {join}",
    ),
    Row.FOREIGN: Advice(
        "a directory of its own",
        "{data_dir} belongs to {seat} of a cluster that has none of the members in"
        " --initial-cluster. Check --data-dir. To join those members, run {move}. To serve this"
        " directory, remove them from that flag",
    ),
}
_ETCD_PEERS = Advice(
    "the other members to switch from etcd",
    "{unborn}. They stay untouched until all members run esker, and {missing}. Stop etcd there, and"
    " start esker with the same flags. Until then, you can start etcd here again, and lose nothing."
    " If a member is gone for good, {without_etcd_peer}",
)
_STOPPED = Advice(
    "a recovery",
    "`esker recover` has stopped this member. If that command was interrupted, run it again. To"
    " cancel it and keep the data, {recover}, and without --snapshot",
    is_sealed=True,
)
_SEALED = {
    Cause.RECOVERY: "This member has stopped for a recovery, which has happened without it.",
    Cause.REPLACED: "This member's cluster was recovered or restored without it, as {seal}.",
    Cause.RIVAL: (
        "This member has given way to {seal}, which has its address or the same data, or is one of"
        " its listed peers. {check}"
    ),
    Cause.LOST_WRITES: (
        "The cluster has lost writes, probably because a member was reset to an older copy of its"
        " data: {seal}."
    ),
    Cause.UNKNOWN: "This member is sealed: {seal}.",
}
_WAYS_OUT = (
    " {data_dir} may hold the only copy of some writes, so this member stays down. To give them up"
    " and rejoin, {give_up}. To keep this history instead, run `{keep}`"
)


def advise(
    config: NodeConfig,
    disk: Disk,
    facts: tuple[Flags, Files, Heard],
    decision: Decision,
    failures: Mapping[str, str],
) -> Advice:
    """Explain a decision to wait, offer an ID or exit. `failures` says why URLs are silent."""
    (flags, files, heard), seat = facts, decision.seat
    home = decision.cluster.state if decision.cluster else None
    advice = _ADVICE.get(decision.row)
    if files.seal and (advice is None or decision.row is Row.NO_SEAT):
        text = _SEALED[files.seal.cause] + _WAYS_OUT
        is_final = files.seal.cause in (Cause.RIVAL, Cause.LOST_WRITES)
        advice = Advice("a choice between two histories", text, is_sealed=True, is_final=is_final)
        if files.seal.cause is Cause.RECOVERY and (not home or files.state.is_same_cluster(home)):
            advice = _STOPPED
    elif files.state.etcd and decision.row is Row.MISSING_PEERS:
        advice = _ETCD_PEERS
    elif files.state.etcd and decision.row is Row.OTHER_FOUNDER:
        advice = CONVERSION
    assert advice is not None, decision
    move, is_empty = f"`{move_away_command(disk, config)}`", files.condition is Condition.EMPTY
    join = _how_to_join(flags, home, decision.row, "" if is_empty else move)
    obstacle = "another member still runs etcd"
    to_insist = ". If you do mean this one, stop the others first"
    if not has_data(files.state):
        obstacle = "this member was removed from its cluster, or has no copy of its data yet"
        to_insist = ""
    elif home or seat:
        obstacle = (
            f"{_member(seat)} has more recent data" if seat else f"{name_of(home)} is running"
        )
    not_repaired = "If this member has peers, start them first, and it repairs itself."
    if not flags.may_repair:
        not_repaired = (
            "It is not repaired, because --self-repair=false is set. If the other members have a"
            f" quorum, remove that flag, or run {'' if is_empty else f'{move} and '}`eskerctl"
            f" member replace {flags.name}` and start this member with the printed settings."
        )
    has_damage = files.condition is Condition.DAMAGED
    finding = f"{config.data_dir} is damaged" if has_damage else finding_of(config, files, decision)
    listed = ", ".join(sorted(frozenset().union(*flags.peers.values())))
    text = advice.text.format(
        data_dir=config.data_dir,
        unborn=f"{config.data_dir} has {_UNBORN.get(files.condition)}",
        finding=finding,
        seal=files.seal.finding if files.seal else "",
        check=_what_to_check(config, disk, is_empty=is_empty),
        cluster=name_of(home),
        seat=_member(seat) if seat else "",
        seatless=f"The {name_of(home)} has no member at this address; to join it, {join}. "
        if home and not seat
        else "",
        peer_urls=f" at {listed}" if listed else "",
        missing="; ".join(_why_missing(facts, *peer, failures) for peer in decision.peers.items()),
        founder=", ".join(decision.peers) or "a voter",
        obstacle=obstacle,
        to_insist=to_insist,
        to_found=_flags_to_found(config),
        restore=_recover_command(config, "--snapshot", "FILE"),
        keep=_recover_command(config, *_others_lost(flags, files, heard)),
        not_repaired=not_repaired,
        join=join,
        give_up=_how_to_give_up(config, flags, files, heard) or join,
        move=move,
        recover=_how_to_recover(config, files, heard),
        without_etcd_peer=_without_etcd_peer(files.state, heard),
    )
    has_salvage = has_damage and "{finding}" in advice.text
    return advice._replace(text=text, damage=files.finding if has_salvage else "")


_UNBORN = {
    Condition.EMPTY: "no data",
    Condition.RESTORED: "just been restored",
    Condition.ETCD: "etcd's files",
}


def _recover_command(config: NodeConfig, *options: str) -> str:
    """`esker recover` with the settings that it needs beside this member."""
    words = ["esker", "recover", *options, f"--data-dir={os.path.abspath(config.data_dir)}"]
    if config.is_embedded:
        return shlex.join(words)
    words += [
        f"--name={config.name}",
        f"--initial-advertise-peer-urls={','.join(config.own_peer_urls)}",
    ]
    if config.has_initial_cluster:
        listed = (f"{name}={url}" for name, urls in config.initial_cluster.items() for url in urls)
        words.append(f"--initial-cluster={','.join(listed)}")
    for name in _RECOVERY_PATHS:
        if path := getattr(config, name.replace("-", "_")):
            words.append(f"--{name}={os.path.abspath(path)}")
    if config.cluster_spec:
        words.append(f"--cluster-spec={config.cluster_spec}")
    if config.peer_auto_tls:
        words.append("--peer-auto-tls")
    return shlex.join(words)


def _recover_beside(config: NodeConfig, name: str, *options: str) -> str:
    """This member does not know the settings of another."""
    if name == config.name:
        return f"run `{_recover_command(config, *options)}` beside {name}"
    settings = "its --data-dir" if config.is_embedded else "its flags"
    return f"run `{shlex.join(['esker', 'recover', *options])}` beside {name}, with {settings}"


def _others_lost(flags: Flags, files: Files, heard: Heard) -> list[str]:
    """The option that gives up the data of all the other members."""
    own = files.state
    members = [each for each in own.members if own.member != each.ID]
    for cluster in heard.clusters():
        members += cluster.state.members if concerns(flags, own, cluster) else []
    listed = flags.peers if flags.is_listed else ()
    names = {*listed, *(each.name for each in members)} - {"", flags.name}
    return ["--lost", ",".join(sorted(names))] if names else []


def _flags_to_found(config: NodeConfig) -> str:
    """A process that has seen files founds no cluster, so a restart may be all that is missing."""
    missing = []
    if config.cluster_spec and not config.has_initial_cluster:
        missing.append("--initial-cluster")
    if config.initial_cluster_state != "new":
        missing.append("--initial-cluster-state=new")
    return f" with {' and '.join(missing)}" if missing else ""


def _how_to_recover(config: NodeConfig, files: Files, heard: Heard) -> str:
    """Name the member that has the most recent data, of those that respond."""
    states: dict[str, State] = {each.name: each for each in heard.states if not is_damaged(each)}
    if files.condition is Condition.INTACT:
        states[config.name] = files.state
    logs = {name: state.position.last for name, state in states.items() if has_data(state)}
    if not logs:
        return f"restore a backup with `{_recover_command(config, '--snapshot', 'FILE')}`"
    newest = max(sorted(logs), key=lambda name: logs[name])
    return _recover_beside(config, newest)


def _how_to_give_up(config: NodeConfig, flags: Flags, files: Files, heard: Heard) -> str:
    """A cluster that this member belongs in must bump its revision past those that clients have
    seen here. Return "" if a recovery has done that, or if no such cluster is running.
    """
    cause = files.seal.cause if files.seal else None
    keepers = [
        each.name for each in heard.running if each.member_at(flags.urls) or each.lists(flags.urls)
    ]
    if cause is not Cause.LOST_WRITES and not (cause is Cause.RIVAL and keepers):
        return ""
    lost = {flags.name, *(each.name for each in heard.waiting if each.sealed_for == 0)}
    keeper = min({*keepers} - {flags.name}, default="another member")
    return _recover_beside(config, keeper, "--lost", ",".join(sorted(lost)))


def _without_etcd_peer(own: State, heard: Heard) -> str:
    """Forcing gives up writes, so mention it only if the members that are left have no quorum."""
    present = {own.member, *(each.member for each in heard.states if each.etcd)}
    if own.is_quorum(present):
        return "start etcd on the rest, and remove that member with etcdctl"
    return "and most are, restart the one with the most recent data with --force-new-cluster"


def _how_to_join(flags: Flags, home: State | None, row: Row, move: str) -> str:
    """`move` is the command that empties the data directory, unless it is empty."""
    if flags.is_listed:
        return (
            f"run {move}, or give this member an empty volume" if move else "see its leader's log"
        )
    members = home.members if home else []
    steps, settings = [move] if move else [], "its peers in --initial-cluster"
    is_seated = home.member_at(flags.urls) if home else row is Row.SEALED
    if not is_seated:
        clients = [
            url for m in members if flags.urls.isdisjoint(m.peerURLs) for url in m.clientURLs
        ]
        add = [
            "eskerctl",
            "member",
            "add",
            flags.name,
            f"--peer-urls={','.join(sorted(flags.urls))}",
        ]
        endpoints = [f"--endpoints={','.join(clients)}"] if clients else []
        steps.append(f"`{shlex.join([*add, '--learner', *endpoints])}` {_ADD}")
        settings = "the printed settings"
    elif flags.peers:
        return f"run {move}" if move else "start the other members"
    run = f"run {' and '.join(steps)}, and " if steps else ""
    return f"{run}restart this member with {settings}"


def _what_to_check(config: NodeConfig, disk: Disk, *, is_empty: bool) -> str:
    """The harmless explanations come first, because every other way out gives something up."""
    if is_empty:
        return "Check --data-dir, and that its volume is mounted."
    other_wal = Directories.under(config.data_dir, "").wal
    if config.wal_dir and disk.exists(other_wal):
        return f"There is a WAL in {other_wal}, which --wal-dir overrides; check that flag."
    return f"Its files are untouched. {CHECK_VOLUMES}."


def advise_if_moved(config: NodeConfig, flags: Flags, own: State) -> Advice | None:
    """What a member that runs at a new peer URL needs, since its peers reply to the old one."""
    seat = own.get(own.member)
    if seat is None or flags.urls.intersection(seat.peerURLs):
        return None
    others = [each for each in own.members if own.member != each.ID]
    stayed = [
        m for m in others if not flags.peers.get(m.name, {*m.peerURLs}).isdisjoint(m.peerURLs)
    ]
    text = f"run `{_recover_command(config)}` once all run at their new URLs"
    if own.is_quorum([each.ID for each in stayed]):
        command, where = _update_command(flags, own), ""
        if clients := ",".join(url for each in stayed for url in each.clientURLs):
            command += f" {shlex.quote(f'--endpoints={clients}')}"
        else:
            where = f" beside {stayed[0].name}, with its directory in --endpoints"
        text = f"run `{command}`{where}. If the others have moved too, {text}"
    return Advice(
        "its peers to learn its new address",
        f"The member list has this member at {seat.peerURLs[0]}, but it runs at {min(flags.urls)}."
        f" If it has moved, {text}",
    )


def _update_command(flags: Flags, own: State) -> str:
    return f"eskerctl member update {own.member:x} --peer-urls={','.join(sorted(flags.urls))}"


def finding_of(config: NodeConfig, files: Files, decision: Decision) -> str:
    """Say why the member cannot use its data directory."""
    own, data_dir = files.state, config.data_dir
    if files.finding or files.condition is Condition.CHANGING:
        return files.finding
    if decision.peers:
        return f"without {', '.join(decision.peers)}, it cannot tell whether its ID was used before"
    if files.seal and own.cluster:
        return f"{data_dir} is from before the cluster was recovered"
    if files.condition is Condition.REMOVED:
        return f"{data_dir} belongs to member {own.member:x}, which was removed or replaced"
    if (member := own.get(own.member)) and member.name != config.name:
        return f"{data_dir} is a copy of the directory of {_member(member)}"
    if member:
        return f"{data_dir} is a copy from when the cluster had one member"
    if decision.seat:
        return f"{_member(decision.seat)} has started before, but {data_dir} has no data"
    return f"{data_dir} has no data"


def _member(member: Member) -> str:
    return f"member {member.ID:x} ({member.name or 'unstarted'} at {member.peerURLs[0]})"


def name_of(cluster: State | None) -> str:
    """A decision that names no cluster is about etcd, which does not describe itself."""
    if cluster is None:
        return "an etcd cluster"
    urls = ", ".join(member.peerURLs[0] for member in cluster.members)
    return f"cluster {cluster.cluster:x} (with the peer URLs {urls})"


def _why_missing(
    facts: tuple[Flags, Files, Heard], name: str, urls: Urls, failures: Mapping[str, str]
) -> str:
    flags, files, heard = facts
    state = heard.at(urls)
    name = next((each for each, listed in flags.peers.items() if listed & urls), name)
    if name == flags.name:
        return (
            f"this process cannot be reached at {min(urls)}. Check --listen-peer-urls, DNS and the"
            " peer certificate. If the address has changed, start etcd again, and run"
            f" `{_update_command(flags, files.state)}`"
        )
    seat = files.state.member_at(urls)
    if seat and any(
        isinstance(each, RunningEtcd) and each.member == seat.ID for each in heard.states
    ):
        return f"{name} still runs etcd"
    if urls and state is None:
        why = ", ".join(f"{url}: {failures.get(url, 'no reply')}" for url in sorted(urls))
        silent = "still runs etcd or is down" if files.state.etcd else "does not respond"
        return f"{name} {silent} ({why})"
    if isinstance(state, Waiting) and state.is_busy:
        return f"{name} is still examining its files"
    if files.state.cluster and seat is None:
        return f"{name} lists this member, but has the data of a separate cluster"
    if files.state.etcd:
        return f"{name} runs esker, but without its files from etcd (see its log)"
    if isinstance(state, Waiting) and state.founds:
        return f"{name} has another list, name or token"
    return f"{name} has or had other files (see its log)"
