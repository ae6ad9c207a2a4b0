"""Starts real etcd from a snapshot, and writes a history that both servers can hash."""

from __future__ import annotations

from pathlib import Path

from tests.cluster.eskerctl import run
from tests.cluster.etcd_programs import Programs
from tests.cluster.harness import Cluster
from tests.cluster.json_client import Client, b64

ALL = (b"\0", b"\0")
"""The range of all keys."""
LEASES = {7: 5000, 2**62: 9000}


def new_etcd(programs: Programs, directory: Path, snapshot: Path | None = None) -> Cluster:
    """A single-member cluster of real etcd, optionally restored from a snapshot."""
    cluster = Cluster(directory, 1)
    member = cluster[0]
    member.command = (programs.etcd,)
    if snapshot is not None:
        done = run(
            *("snapshot", "restore", str(snapshot), "--name", "n1"),
            *("--data-dir", str(member.data_dir)),
            *("--initial-cluster", member.flags["initial-cluster"]),
            *("--initial-advertise-peer-urls", member.peer_url),
            *("--initial-cluster-token", "test"),
            program=(programs.etcdutl,),
        )
        assert done.code == 0, done.err
    return cluster


def write_history(client: Client) -> None:
    """Write the same history to any server: leases, binary keys, deletes, and transactions."""
    for lease, ttl in LEASES.items():
        client.call("lease/grant", {"ID": lease, "TTL": ttl})
    leases = [0, *LEASES]
    for number in range(300):
        key = b"key/\xff\x00%d" % (number % 40)
        client.put(key, b"value %d" % number * (number % 5), lease=leases[number % 3])
        if number % 7 == 0:
            client.delete(key)
    first, end = b"key/\xff\x001", b"key/\xff\x002"
    client.txn(
        success=[
            {"request_put": {"key": b64(b"a"), "value": b64(b"1")}},
            {"request_put": {"key": b64(b"b"), "value": b64(b"2")}},
            {"request_delete_range": {"key": b64(first), "range_end": b64(end)}},
        ]
    )
    client.call("auth/user/add", {"name": "root", "password": "secret of root"})
    client.call("auth/user/add", {"name": "ann", "password": "secret of ann"})
    client.call("auth/role/add", {"name": "root"})
    client.call("auth/role/add", {"name": "reader"})
    permission = {"permType": "READ", "key": b64(b"a")}
    client.call("auth/role/grant", {"name": "reader", "perm": permission})
    client.call("auth/user/grant", {"user": "ann", "role": "reader"})
    client.call("auth/user/grant", {"user": "root", "role": "root"})
