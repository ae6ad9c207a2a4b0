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
from esker.node.files.bootstrap import BUILDING, CHECK_VOLUMES, Directories
from esker.node.membership.by_spec import SILENCE_SECONDS
from esker.node.membership.decision import Action, Decision, Reason
from esker.node.membership.facts import Cluster, Directory, Flags, Heard
from esker.node.membership.spec import fence_name
from esker.node.storage.damage import move_away_command


class Advice(NamedTuple):
    """`text` is for the log. `state` completes "waiting for ...", and anyone may see it.

    With `salvage`, the text continues with `node.storage.damage.salvage_advice`.
    """

    text: str
    state: str = "its peers"
    salvage: bool = False


_NOT_REPLACED = (
    "This member needs a fresh copy, and no leader has replaced it yet: {finding}. {check} A repair"
    " needs a quorum of the other members, so start them. If their data is lost too, {force}."
)
_IF_NONE = " Only if no member is intact, {start_over}."
_FORCE = "restart the member with the most recent data once with --force-new-cluster"
_START_OVER = "start over on one of them, and add the others to it"
_FORCE_BY_SPEC = (
    "name the member with the most recent data as the survivor in the cluster spec (with Helm:"
    " --set survivor=NAME; if that was done for it before, NAME#2)"
)
_START_OVER_BY_SPEC = "request a restore there (with Helm: --set restore.to=latest)"
_WITHDRAW = "This request has changed no data yet, and you can still remove it"
_KEEP = (
    " To keep this directory instead, and give up the writes that only that cluster has, stop"
    " that cluster's members and move their data directories away, so that it cannot come back."
    " Then run `{forget}`, do the same on each peer that has exited with this message, and start"
    " this member and its peers{without_shell}"
)
_WITHOUT_SHELL = (
    ". In a pod, which has no shell, join by giving this member an empty volume. To keep its data"
    " instead, name {name} as the survivor in the cluster spec, in place of any other request, and"
    " follow its log. If it was named before, add a new number, as in {name}#2"
)
_RUNS_ETCD = "another member still runs etcd"
_PRINTED = "the printed settings in place of its --initial-cluster flags"
_FENCED_SURVIVOR = Advice(
    "This member is named as the survivor, but its data is from before the last recovery, which"
    " `kubectl describe configmap {fence}` shows. If the recovered data is gone for good, or that"
    " recovery never finished, run `kubectl delete configmap {fence}`. Otherwise remove this"
    " request, and start the recovered members",
    "a choice between two histories",
)
_FENCED_UNRECORDED = Advice(
    "{data_dir} was restored by hand, or its record of recoveries is damaged, so it may not be"
    " the current history. If other members have the data that you want, give this one an"
    " empty volume. To serve this directory, first give an empty volume to each member that may"
    " have another history, including those that are down. Then run `kubectl delete configmap"
    " {fence}`",
    "a choice between two histories",
)
_NEW_ID = Advice(
    "The {cluster} has a seat for this member, but {missing}. So this member has asked the leader"
    " for a new ID, and joins when it has one. If that takes long, start the other members",
    "a new ID",
)
_EMPTY_FORCED = Advice(
    "--force-new-cluster is set, but this member has no data. The flag is only for the one member"
    " that has survived. Restart this member without it, and it waits for that one"
)
_ADVICE = {
    Reason.LISTENING: Advice(""),
    Reason.RESTORING: Advice(
        "A restore into this directory has not finished. If it was interrupted, run it again, or"
        " give it up with `{give_up}`",
        "a restore",
    ),
    Reason.TAKEN: Advice(
        "{data_dir} is gone. Move it back, or put a restored directory in its place. For a fresh"
        " copy from the cluster, run `{recreate}`",
        "its data directory",
    ),
    Reason.EMPTIED: Advice(
        "{data_dir} was emptied while this member was running, and no peer can give it a copy."
        " Start the other members, or put restored files there. To start a new, EMPTY cluster,"
        " restart this member",
        "its data",
    ),
    Reason.ETCD_PEERS: Advice(
        "{data_dir} has etcd's files, which stay untouched until all members run esker: {missing}."
        " Switch the others too. Until then, you can start etcd here again, and lose nothing. If a"
        " member is gone for good, start etcd on the rest, and remove it with etcdctl. If they have"
        " no quorum, restart the one with the most recent data once with --force-new-cluster",
        "the other members to switch from etcd",
    ),
    Reason.ETCD_CLAIMED: Advice(
        "This member has no data, and an etcd cluster has a member at its address. {check} If the"
        " data is lost, replace this member under etcd before you switch. To start a new, EMPTY"
        " cluster, stop that one, and restart this member",
        "its files from etcd",
    ),
    Reason.ETCD_TWIN: Advice(
        "An etcd cluster has a member at this address, but {data_dir} was empty, and has been a"
        " cluster of its own since. This member stays down, and keeps any writes that it has taken."
        " Check --data-dir, and that its volume is mounted. If etcd's files are lost, run {move},"
        " and replace this member under etcd before you switch. To keep this directory instead, as"
        " a separate cluster, remove this address from the other one's members, or stop that one"
        " for good. Then run `{forget}`, and start this member"
    ),
    Reason.ETCD_UNREACHABLE: Advice(
        "{data_dir} has etcd's files of {seat}, but this process cannot be reached at that URL."
        " They stay untouched. Check --listen-peer-urls, DNS and the peer certificate. If the"
        " address has changed, start etcd again, run {update}, and then switch",
        "its peer URL to be reachable",
    ),
    Reason.ETCD_NO_FORCE: Advice(
        "--force-new-cluster is set, but {obstacle}. etcd's files are untouched. Restart this"
        " member without the flag, which is only for the most recent survivor. If you do mean this"
        " one, stop the others first"
    ),
    Reason.ETCD_BEHIND: Advice(
        "All members run esker, and {seat} has the most recent data. This member gets a copy once"
        " that one has converted it; see its log",
        "a peer to convert etcd's data",
    ),
    Reason.ETCD_NO_VOTE: Advice(
        "{data_dir} has the files of an etcd member that is a learner, has no data yet, or was"
        " removed. They stay untouched until the voters run esker. If it is still a member then, it"
        " gets a copy",
        "the other members to switch from etcd",
    ),
    Reason.ETCD_CONFLICT: Advice(
        "{data_dir} has etcd's files, but {cluster} is running under esker, and does not continue"
        " them: it was started without its volumes, or these files were restored or put back, have"
        " later writes, or their member was removed. To use them, stop that cluster, and mount,"
        " restore or put back etcd's files on its members too. To join it instead, and give up what"
        " only these files have, run {join}, and restart this member with"
        " {settings}{without_force}",
        "the other members to be restored",
    ),
    Reason.DIVERGED: Advice("{finding}"),
    Reason.CONFLICT: Advice("this member's log conflicts with that of {cluster}"),
    Reason.NOT_ADDED: Advice(
        "This member is not part of {cluster}. Its leader adds the members in the cluster spec, one"
        " at a time. If that takes long, check that the spec lists {name}={urls}, and that the"
        " other members have a quorum, and the same --cluster-spec",
        "its cluster to add it",
    ),
    Reason.NOT_A_FOUNDER: Advice(
        "This member has no data, and no member in the cluster spec runs a cluster. Start those"
        " that have the data. To move a cluster, list both the old and the new members until all"
        " vote. To start a new cluster, which is EMPTY unless the spec has a restore, restart this"
        " member with --initial-cluster set to the spec's members, and --initial-cluster-state=new",
        "its cluster",
    ),
    Reason.DROPPED: Advice(
        "This member may lack the current data, and the cluster spec has dropped members that may"
        " have it: {peer_names}. List them again (with Helm: raise replicas). If the cluster then"
        " has no quorum, {force}. Only if their volumes are gone for good, as in a new"
        " installation, delete their PersistentVolumeClaims, run"
        " `kubectl delete configmap {fence} --ignore-not-found`, and clear any survivor. If the"
        " listed members' volumes are empty, the cluster then starts EMPTY, unless the spec has a"
        " restore",
        "the dropped members",
    ),
    Reason.CUT_OFF: Advice(
        "{data_dir} is empty, and this member cannot check whether others have the data. Before"
        " it starts a cluster, it must read its cluster spec, the ConfigMap {fence}, the"
        " EndpointSlices and the PersistentVolumeClaims. Check the pod's role and any"
        " NetworkPolicy. The error is in the line `cannot use --cluster-spec`",
        "the Kubernetes API",
    ),
    Reason.OUTGROWN: Advice(
        "{data_dir} is from before the cluster last grew, so it may be an old copy. Check"
        " that this member reaches the Kubernetes API, and start all the members that"
        " `kubectl describe configmap {fence}` lists (with Helm: raise replicas)."
        " If they serve the right data and this member still waits, give it an empty volume. Only"
        " if they are gone for good, or have no quorum, {force}",
        "the larger cluster",
    ),
    Reason.BEHIND: Advice(
        "{data_dir} lacks writes that the cluster has committed. Start the other members, and it"
        " catches up. If no leader is elected even then, the volumes are old copies: put the"
        " current ones back. To serve the copies instead, and give up all later writes, see that no"
        " running member has such writes. Then, of those with a copy, {force}",
        "more recent data",
    ),
    Reason.RECOVERING: Advice(
        "The cluster spec requests a recovery ({request}), which is up to {by}; see its log."
        " If that one goes ahead, this member joins it, and keeps its old files",
        "a recovery",
    ),
    Reason.RECOVERED: Advice(
        "The cluster was recovered without this member, which joins it once it is running. See the"
        " logs of the others. If the recovered members are gone, make a new request",
        "a recovery",
    ),
    Reason.FENCED: Advice(
        "This member would serve data from before the last recovery, which `kubectl describe"
        " configmap {fence}` shows. Check that this member reaches the Kubernetes API. Start the"
        " recovered members, and remove any other request from the cluster spec. If they serve the"
        " right data and this member still waits, give it an empty volume. Only if their data is"
        " gone for good, or that recovery never finished, {force}, and follow its log",
        "the recovered members",
    ),
    Reason.SUPERSEDED: Advice(
        "The {cluster} was recovered without {data_dir}, which may have writes of its own, even"
        " more recent ones. No request in the cluster spec discards them, so this member stays"
        " down. First check that that cluster still serves, since this may be the only copy by now."
        " To join it, and give up any such writes, run {move} or use an empty volume, and start"
        " this member again." + _KEEP
    ),
    Reason.ONLY_RECORD: Advice(
        "First remove the request for a recovery from the cluster spec. It has been carried out,"
        " but {data_dir} may have the only record of that. If so, the other members wait for it,"
        " and it would be repeated once these files are gone. Then go on as follows. {finding}"
    ),
    Reason.UNRECORDED: Advice(
        "{data_dir} was restored by hand, or its record of recoveries is damaged or missing. So"
        " this member cannot tell an old request from a new one, and serves that directory only"
        " once it has read a cluster spec without any. Check that its volume is mounted. Remove"
        " the request. If you do want the recovery, make it again then, with #2 or the next unused"
        " number at its end",
        "a cluster spec without a request for a recovery",
    ),
    Reason.NOT_STOPPED: Advice(
        "The cluster spec requests a recovery ({request}), but {missing}. Start the members that"
        " are down, with an empty volume if need be, and check that all can read the spec. A"
        " survivor, unlike a restore, goes ahead without those that are down for"
        f" {SILENCE_SECONDS:g} s. " + _WITHDRAW,
        "the other members to stop",
    ),
    Reason.WITHDRAWN: Advice(
        "This request ({request}) was withdrawn earlier, and a rollback may have brought it back."
        " A start at which a member could not read the cluster spec counts as a withdrawal too."
        " To restore, and discard all later writes, end it with #2 or the next unused number,"
        " without a space. To keep the data as it is, remove it from the cluster spec (with Helm:"
        " --set restore.to=). If no member has any data, that starts an EMPTY cluster",
        "a restore to be removed or renewed",
    ),
    Reason.WRONG_SURVIVOR: Advice(
        "This member is named as the survivor, but {peer_names} has more recent data. Name that one"
        " instead or, if it is gone for good, restart this member. " + _WITHDRAW,
        "another survivor to be named",
    ),
    Reason.OLD_SURVIVOR: Advice(
        "This member is named as the survivor, but {peer_names} has the data of a later recovery."
        " Name that one instead (with a new number if it was named before, as in {peer_names}#2),"
        " unless the members from before that recovery have served since: naming it gives up those"
        " writes. To keep them, and give up the recovered cluster's, copy the volume of"
        " {peer_names}, and give it an empty one. " + _WITHDRAW,
        "a choice between two histories",
    ),
    Reason.TWO_HISTORIES: Advice(
        "The cluster spec requests a recovery, but the data of {peer_names} is from another history"
        " than {data_dir}, and either may be the more recent. To keep that one, give this member"
        " an empty volume. To keep this one, first see to it that the spec names {name} as the"
        " survivor, in place of any other request, and then give {peer_names} an empty volume."
        " If {name} was the survivor of an earlier recovery, add a new number, as in {name}#2."
        " Copy the data before you empty a volume, and follow this log afterwards",
        "a choice between two histories",
    ),
    Reason.NO_SURVIVOR: Advice(
        "This member is named as the survivor, but neither it nor any member that responds has"
        " intact data. {check} Otherwise remove that request, and {start_over}. Before that, copy"
        " any volume that has member/*.damaged-*, because a restore can delete those files. If that"
        " member was only rejoining, they are intact, and may be more recent than your backup",
        "another survivor to be named",
    ),
    Reason.SEAT_USED: Advice(_NOT_REPLACED + _IF_NONE, "a repair", salvage=True),
    Reason.NO_CLUSTER: Advice(_NOT_REPLACED + _IF_NONE, "a repair", salvage=True),
    Reason.NO_SEAT: Advice(
        "This member needs a fresh copy: {finding}. {check} The {cluster} is running, but has no"
        " seat for these files. To join it, run {join}, and leave this member running",
        "a seat in its cluster",
    ),
    Reason.NO_PEERS: Advice(
        "{finding}. {check} If this member has peers, start them first, and it repairs itself.",
        salvage=True,
    ),
    Reason.NO_REPAIR: Advice(
        "{finding}. {check} It is not repaired, because {no_repair_flag} is set. If the other"
        " members have a quorum, remove that flag, or run {move_and}`eskerctl member replace"
        " {name}` and start this member with {printed}." + _IF_NONE,
        salvage=True,
    ),
    Reason.MISSING_PEERS: Advice(
        "This member has no data, and {missing}. A new cluster starts once all members in"
        " --initial-cluster are up and empty, with the same list and token. If there was a cluster,"
        " bring back a member that has its data, or restore a backup. To start an EMPTY cluster"
        " without a member, remove it from --initial-cluster on all the others",
        "the other initial members",
    ),
    Reason.MISSING_VOTERS: Advice(
        "The {cluster} has a seat for this member, but {missing}. This member waits, because it may"
        " have run before and been wiped, and the only copy of some writes may be there. Start the"
        " other members, and check that their volumes are mounted. If their data is lost,"
        " {force}, which removes all others.{add_again}",
        "the other members",
    ),
    Reason.NOT_A_MEMBER: Advice(
        "The {cluster} has no member with the peer URLs {urls}: add it first, with {add}. To start"
        " a separate cluster, list only its members in --initial-cluster",
        "its cluster to add it",
    ),
    Reason.NO_RESPONSE: Advice(
        "--initial-cluster-state is existing, but no member responds at {peer_urls}. Start them, or"
        " correct --initial-cluster; that flag overrides the variable which member add prints. Only"
        " if you want a new, EMPTY cluster, set the state to new",
        "its cluster",
    ),
    Reason.UNKNOWN_PEER: Advice(
        "--initial-cluster lists {peer_urls}, but {cluster} has no such peer URL. Correct the flag"
    ),
    Reason.CLAIMED: Advice(
        "This member has no data, and {cluster} has a member at its address. To join that cluster,"
        " restart with {listing}. To start a separate one, run {remove}",
        "a decision about a cluster that has its address",
    ),
    Reason.RIVAL: Advice(
        "{data_dir} belongs to a different cluster than {cluster}, which has a leader, and has"
        " this member's address or one of its listed peers. To serve this directory, stop that"
        " cluster and move its data directories away. To join it instead, stop this member, run"
        " {join}, and start it with {settings}. To run both, remove this address from one of them",
        "another cluster to stop",
    ),
    Reason.UNIDENTIFIED: Advice(
        "{data_dir} dates from the first moments of a one-member cluster. It may be an older copy"
        " from {cluster}, or have data of its own. To join that cluster, and give up any such data,"
        " stop this member, run {join}, and start it with {settings}. To keep this directory"
        " instead, and give up the writes that only that cluster has, stop that cluster's members"
        " and move their data directories away{without_shell}",
        "a choice between two histories",
    ),
    Reason.RESTORED_AGAIN: Advice(
        "{data_dir} was just restored, but {cluster} was restored from the same file before, and is"
        " still running. To go back to that file, stop or restore its other members too. To rejoin"
        " it instead, run {move}",
        "the other members to be restored",
    ),
    Reason.TWIN: Advice(
        "This address belongs to another cluster: {cluster} has a member here. {data_dir} was"
        " probably wiped or restored, and has been a cluster of its own since. This member stays"
        " down, and keeps any writes that it has taken. To rejoin, run {move} and restart it with"
        " {listing}." + _KEEP
    ),
    Reason.SIBLING: Advice(
        "A restore or --force-new-cluster has made two clusters from the same data, and {cluster}"
        " takes precedence. To join it, and give up the writes that only this directory has, run"
        " {join}, and start this member with {settings}{without_force}." + _KEEP
    ),
    Reason.QUORUM_EXISTS: Advice(
        "--force-new-cluster is set, but {cluster} has a leader, and the flag would remove its"
        " other members. Restart this member without it. If you do mean that, stop them first",
        "the other members to stop",
    ),
    Reason.DUPLICATE: Advice(
        "{data_dir} is a copy of the directory of {seat}, which another process is running. To make"
        " this a member of its own, give it its own name and URLs, run {move} and {add}, and start"
        " it with {printed}"
    ),
    Reason.FOREIGN: Advice(
        "{data_dir} belongs to {seat} of a cluster that has none of the members in"
        " --initial-cluster. Check --data-dir. To join those members, run {move} and restart. To"
        " serve this directory, remove them from that flag"
    ),
    Reason.REMOVED: Advice("This member was removed from the cluster. To add it again, {rejoin}"),
    Reason.REMOVED_BY_OTHER: Advice(
        "This member was removed from the cluster by {cluster}, which was forced or founded"
        " anew. If that one has the data that you want, run {join}, and start this member again. If"
        " {data_dir} has it, stop that cluster first"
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
    peers = decision.peers or heard.peers(flags)
    urls = ",".join(config.initial_advertise_peer_urls)
    add = shlex.join(["eskerctl", "member", "add", flags.name, f"--peer-urls={urls}", "--learner"])
    endpoints = _endpoints(cluster, flags)
    add = f"`{add}{endpoints}` (one at a time; once it runs, let it vote with member promote)"
    move = f"`{move_away_command(config)}`"
    listing = _listing(cluster, flags)
    needs_id = decision.action is Action.REPLACE and decision.reason is Reason.MISSING_VOTERS
    advice = _NEW_ID if needs_id else _ADVICE[decision.reason]
    if decision.reason is Reason.NO_REPAIR and config.force_new_cluster and directory.is_empty:
        advice = _EMPTY_FORCED
    if decision.reason in (Reason.FENCED, Reason.OUTGROWN) and directory.has_lost_record:
        advice = _FENCED_UNRECORDED
    if decision.reason is Reason.FENCED and decision.recovery:
        advice = _FENCED_SURVIVOR
    ways_out = {
        "force": _FORCE,
        "without_shell": "",
        "start_over": _START_OVER,
        "add_again": f" To add this one again, run {add}, and restart it with {_PRINTED}",
        "rejoin": f"run {move} and {add}, and start it with {_PRINTED}",
        "join": " and ".join(_steps_to_join(flags, directory, decision, add=add, move=move)),
        "settings": listing if cluster and cluster.seat_of(flags) else _PRINTED,
    }
    if config.cluster_spec:
        advice = advice._replace(salvage=advice.salvage and decision.action is Action.EXIT)
        ways_out = {
            "force": _FORCE_BY_SPEC,
            "without_shell": _WITHOUT_SHELL.format(name=flags.name),
            "start_over": _START_OVER_BY_SPEC,
            "add_again": "",
            "rejoin": (
                "list it in the cluster spec, and start it. If the cluster was founded anew since,"
                f" these files are not given up by themselves: run {move}, or use an empty volume"
            ),
            "join": move,
            "settings": "a cluster spec that lists it and that cluster's members",
        }
    text = advice.text.format(
        **ways_out,
        request=decision.recovery.request if decision.recovery else "",
        by=decision.recovery.by if decision.recovery else "",
        fence=fence_name(config.cluster_spec),
        peer_names=", ".join(decision.peers),
        name=flags.name,
        urls=urls,
        data_dir=config.data_dir,
        finding=finding_of(config, directory, decision),
        check=_what_to_check(config, directory),
        cluster=_describe_cluster(cluster),
        seat=_describe_member(seat) if seat else "",
        obstacle=f"{_describe_member(seat)} has more recent data" if seat else _RUNS_ETCD,
        peer_urls=", ".join(sorted(url for each in peers.values() for url in each)) or "any URL",
        missing="; ".join(
            _why_missing(*peer, heard, decision.reason, failures) for peer in peers.items()
        ),
        no_repair_flag="--force-new-cluster" if config.force_new_cluster else "--self-repair=false",
        listing=listing,
        printed=_PRINTED,
        without_force=", and without --force-new-cluster" if config.force_new_cluster else "",
        move=move,
        move_and="" if directory.is_empty else f"{move} and ",
        add=add,
        remove=f"`eskerctl{endpoints} member remove {seat.ID:x}`" if seat else "",
        update=f"`eskerctl member update {seat.ID:x} --peer-urls={urls}`" if seat else "",
        recreate=shlex.join(["mkdir", "-p", config.data_dir]),
        give_up=shlex.join(["rm", "-r", os.path.join(config.data_dir, BUILDING)]),
        forget=shlex.join(["rm", "-f", Directories.of(config).divergence_marker]),
    )
    return advice._replace(text=text, salvage=advice.salvage and not directory.is_empty)


def _what_to_check(config: NodeConfig, directory: Directory) -> str:
    """The harmless explanations come first, because every other way out gives something up."""
    if directory.is_empty:
        return "Check --data-dir, and that its volume is mounted."
    other_wal = Directories.under(config.data_dir, "").wal
    if config.wal_dir and os.path.isdir(other_wal):
        return f"There is a WAL in {other_wal}, which --wal-dir overrides; check that flag."
    return f"Its files are untouched. {CHECK_VOLUMES}."


def _steps_to_join(
    flags: Flags, directory: Directory, decision: Decision, *, add: str, move: str
) -> list[str]:
    cluster = decision.cluster
    if cluster is None:
        return []
    if cluster.seat_of(flags):
        return [move]
    is_own = cluster.state.cluster == directory.state.cluster and decision.reason is Reason.NO_SEAT
    return [add] if is_own else [add, move]


def _listing(cluster: Cluster | None, flags: Flags) -> str:
    """The flag that lists all members of `cluster`."""
    entries = []
    for member in cluster.state.members if cluster else ():
        is_own = not flags.urls.isdisjoint(member.peerURLs)
        name = flags.name if is_own else member.name or f"{member.ID:x}"
        entries += [f"{name}={url}" for url in member.peerURLs]
    return f"--initial-cluster={','.join(entries)}"


def finding_of(config: NodeConfig, directory: Directory, decision: Decision) -> str:
    """Say why the member cannot use its data directory."""
    files = directory.state
    if directory.finding:
        return directory.finding
    if decision.reason is Reason.MISSING_VOTERS:
        return f"without {', '.join(decision.peers)}, it cannot tell whether its ID was used before"
    if config.cluster_spec and decision.cluster and not directory.is_empty:
        if set(decision.cluster.state.recoveries).difference(files.recoveries):
            return f"{config.data_dir} is from before the cluster was recovered"
        if not decision.cluster.get(files.member):
            return f"{config.data_dir} belongs to a member that was removed"
    if len(files.members) == 1 and decision.seat:
        return f"{config.data_dir} is a copy from when the cluster had one member"
    if files.members and not files.origin and decision.seat:
        return f"{config.data_dir} dates from the first moments of the cluster"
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
    return f"cluster {cluster.state.cluster:x} (with the peer URLs {urls})"


def _endpoints(cluster: Cluster | None, flags: Flags) -> str:
    members = cluster.state.members if cluster else []
    urls = [url for m in members if flags.urls.isdisjoint(m.peerURLs) for url in m.clientURLs]
    return " " + shlex.quote(f"--endpoints={','.join(urls)}") if urls else ""


def _why_missing(
    name: str, urls: frozenset[str], heard: Heard, reason: Reason, failures: Mapping[str, str]
) -> str:
    state = heard.at(urls)
    if state is None:
        why = ", ".join(f"{url}: {failures.get(url, 'no reply')}" for url in sorted(urls))
        if reason is Reason.ETCD_PEERS:
            return f"{name} still runs etcd or is down ({why})"
        return f"{name} does not respond ({why})"
    if reason is Reason.ETCD_PEERS:
        return f"{name} runs esker, but without its files from etcd (see its log)"
    if reason is Reason.NOT_STOPPED:
        return f"{name} has not stopped for it"
    if reason is Reason.MISSING_VOTERS:
        return f"{name} responds without its data (see its log)"
    if state.founds:
        return f"{name} has another list or token"
    return f"{name} has or had files (see its log)"
