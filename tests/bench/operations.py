"""Large writes, maintenance and recovery, and how long they make other writers wait."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing

from tests.bench.json_api import under_load
from tests.bench.rig import LIMIT_SECONDS, PREFIX, Rig, fill, key, megabytes, row, run
from tests.cluster.etcd_programs import REFERENCE
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import Client, prefix_end
from tests.cluster.storage_faults import all_vote
from tests.waiting import wait_until


def _until(condition: Callable[[], object]) -> None:
    wait_until("the end of the operation", condition, LIMIT_SECONDS)


def _patient(member: Member) -> Client:
    return member.connect(LIMIT_SECONDS)


@row("delete of {:,} keys", 10_000)
def delete(rig: Rig, keys: int) -> None:
    leader = rig.cluster(keys)[0]
    with rig.beside_a_writer(leader):
        assert _patient(leader).delete(PREFIX, prefix_end(PREFIX)) == keys


@row("revocation of a lease with {:,} keys", 10_000)
def revoke(rig: Rig, keys: int) -> None:
    cluster = rig.cluster()
    fill(cluster[0], keys, lease=(lease := cluster[0].client.grant(3600)))
    rig.settle(cluster)
    with rig.beside_a_writer(cluster[0]):
        _patient(cluster[0]).call("lease/revoke", {"ID": lease})


@row("compaction of {:,} revisions", 20_000)
def compact(rig: Rig, keys: int) -> None:
    cluster = rig.cluster(keys)
    fill(cluster[0], keys)
    rig.settle(cluster)
    with rig.beside_a_writer(cluster[0]):
        _patient(cluster[0]).compact(cluster[0].client.revision(), physical=True)


@row("defragmentation of {:,} keys of 1 kB", 20_000)
def defragment(rig: Rig, keys: int) -> None:
    leader = rig.cluster(keys, 1000)[0]
    with rig.beside_a_writer(leader):
        _patient(leader).defragment()


@row("snapshot of {:,} keys of 1 kB, by etcdctl", 20_000, 200_000, 2_000_000)
def snapshot(rig: Rig, keys: int) -> None:
    leader = rig.cluster(keys, 1000, size=1)[0]
    with rig.beside_a_writer(leader):
        words = f"--endpoints={leader.endpoint}", "snapshot", "save", rig.directory / "db"
        run(REFERENCE.etcdctl, *words)
    client = _patient(leader)
    with closing(client), rig.timed("first byte"):
        next(client.snapshot())


@row("restore of {:,} keys of 1 kB, until a member serves", 20_000, 200_000, 2_000_000)
def restore(rig: Rig, keys: int) -> None:
    """Each side restores its own snapshot."""
    member, file = rig.cluster(keys, 1000, size=1)[0], rig.directory / "db"
    run(REFERENCE.etcdctl, f"--endpoints={member.endpoint}", "snapshot", "save", file)
    member.kill()
    member.wipe()
    os.sync()
    with rig.timed():
        rig.restore(member, file)
        member.start()
        _until(lambda: member.client.get(key(0)))


@row("start of a new cluster of {}", 1, 3)
def start(rig: Rig, size: int) -> None:
    """Until the first write. A lone member has no --initial-cluster, as in a test suite."""
    cluster = rig.new_cluster(size)
    if size == 1:
        del cluster[0].flags["initial-cluster"]
    with rig.timed():
        for member in cluster:
            member.start()
        _until(lambda: cluster[0].client.put(b"probe", b"value"))


@row("restart with {:,} keys", 100_000)
def restart(rig: Rig, keys: int) -> None:
    """From SIGKILL to the first read, which is serializable, so that it needs no election."""
    member = rig.cluster(keys, size=1)[0]
    with rig.timed():
        member.kill()
        member.start()
        _until(lambda: member.client.get(key(0), serializable=True))
    rig.figures["memory, MB"] = megabytes(member.process.pid)


def _wiped_follower(cluster: Cluster) -> Member:
    cluster[2].kill()
    cluster[2].wipe()
    return cluster[2]


@row("new member for {:,} keys of 1 kB", 20_000)
def join(rig: Rig, keys: int) -> None:
    """From its start until it serves a linearizable read."""
    cluster = rig.cluster(keys, 1000)
    client, old, member = cluster[0].client, cluster[2].id, _wiped_follower(cluster)
    _until(lambda: client.call("cluster/member/remove", {"ID": old}))
    _until(lambda: client.call("cluster/member/add", {"peerURLs": [member.peer_url]}))
    member.flags["initial-cluster-state"] = "existing"
    with rig.beside_a_writer(cluster[0]):
        member.start()
        _until(lambda: member.client.get(key(0)))


@row("repair of a wiped member with {:,} keys of 1 kB, under full load", 20_000, rival="")
@row("repair of a wiped member with {:,} keys, under full load", 100_000, rival="", value_bytes=100)
def repair(rig: Rig, keys: int, value_bytes: int = 1000) -> None:
    """From its start until it votes again."""
    cluster = rig.cluster(keys, value_bytes)
    member = _wiped_follower(cluster)
    with under_load(cluster), rig.beside_a_writer(cluster[0]):
        member.start()
        _until(lambda: all_vote(cluster))


@row("failover", 1, 1)
def failover(rig: Rig, keys: int) -> None:
    """From SIGKILL for the leader until the next write."""
    cluster = rig.cluster(keys)
    with rig.timed():
        cluster[0].kill()
        _until(lambda: cluster[1].connect(0.1).put(b"probe", b"value"))
