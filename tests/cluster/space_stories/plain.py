"""Causes that are written directly to etcd.

The stories of Patroni and APISIX replay the keys and values that those programs write, because the
programs take days to write as much.
"""

from __future__ import annotations

import json
from itertools import count

from tests.cluster.client import ApiError, Client
from tests.cluster.space_stories.objects import digest

EPOCH = 1_760_000_000


def compact_json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def grant(etcd: Client, seconds: int) -> int:
    return int(etcd.call("lease/grant", {"TTL": seconds})["ID"])


def _settings(etcd: Client) -> None:
    """Write a few keys that are not the cause."""
    for number in range(20):
        etcd.put(b"/config/service-%d" % number, compact_json({"replicas": 3, "port": number}))


def _document(size: int, **fields: object) -> bytes:
    """A JSON object of `size` bytes."""
    padding = size - len(compact_json(fields | {"payload": ""}))
    return compact_json(fields | {"payload": ("lorem ipsum " * size)[:padding]})


def live_keys(etcd: Client) -> None:
    _settings(etcd)
    try:
        for number in count():
            name = digest(number)[:16]
            etcd.put(f"/tasks/results/{name}".encode(), _document(900, id=name, state="done"))
    except ApiError as error:
        if "database space exceeded" not in error.message:
            raise


def leaked_leases(etcd: Client) -> None:
    _settings(etcd)
    for _ in range(4614):
        grant(etcd, 30_000)


def free_pages(etcd: Client) -> None:
    _settings(etcd)
    for number in range(200):
        etcd.put(b"/cache/catalog", _document(10_000, generation=number))
    etcd.compact(etcd.revision(), physical=True)
    etcd.put(b"/config/maintenance", b"done")


def lukewarm_keys(etcd: Client) -> None:
    for number in range(500):
        etcd.put(b"/users/%d" % number, _document(1000, id=number))
    for sync in range(10):
        for number in range(25):
            value = _document(20_000, region=number, synced_at=EPOCH + 60 * sync)
            etcd.put(b"/inventory/region-%d" % number, value)


def recreated_key(etcd: Client) -> None:
    _settings(etcd)
    for run in range(454):
        for state in ("starting", "running"):
            etcd.put(b"/scheduler/current-run", _document(600, run=run, state=state))
        etcd.delete(b"/scheduler/current-run")


def patroni(etcd: Client) -> None:
    """On a busy database, each member publishes its new WAL position in every loop."""
    root, members = "/service/orders-db", ("pg1", "pg2", "pg3")
    leases = {name: grant(etcd, 30) for name in members}
    etcd.put(f"{root}/initialize".encode(), b"7431865420918273645")
    etcd.put(f"{root}/config".encode(), compact_json({"ttl": 30, "loop_wait": 10}))
    etcd.put(f"{root}/leader".encode(), b"pg1", leases["pg1"])
    for loop in range(1200):
        position = 83_886_080 + 18_344 * loop
        for host, name in enumerate(members, 11):
            role = {"role": "replica", "replication_state": "streaming"}
            member = {
                "conn_url": f"postgres://10.0.0.{host}:5432/postgres",
                "api_url": f"http://10.0.0.{host}:8008/patroni",
                "state": "running",
                **({"role": "primary"} if name == "pg1" else role),
                "version": "4.0.4",
                "xlog_location": position,
                "timeline": 3,
            }
            etcd.keep_alive(leases[name])
            etcd.put(f"{root}/members/{name}".encode(), compact_json(member), leases[name])
        slots = dict.fromkeys(members, position)
        status = {"optime": position, "slots": slots, "retain_slots": members}
        etcd.put(f"{root}/status".encode(), compact_json(status))


def apisix(etcd: Client) -> None:
    """The ingress controller pushes every route and upstream again at each resynchronization."""
    for sync in range(60):
        for number in range(30):
            name, upstream_id = f"shop_service-{number}", digest(number)[:8]
            common = {
                "desc": "Created by apisix-ingress-controller, DO NOT modify it manually",
                "labels": {"managed-by": "apisix-ingress-controller"},
                "create_time": EPOCH,
                "update_time": EPOCH + 300 * sync,
            }
            nodes = [{"host": f"10.244.{n}.{number}", "port": 80, "weight": 100} for n in range(4)]
            upstream = {"id": upstream_id, "name": f"{name}_80", "type": "roundrobin"}
            upstream_nodes = {"scheme": "http", "pass_host": "pass", "nodes": nodes}
            route = {"id": digest(name)[:8], "name": f"{name}_rule-1", "upstream_id": upstream_id}
            match = {"hosts": ["shop.example.com"], "uris": [f"/api/{number}/*"], "status": 1}
            values = {"upstreams": upstream | upstream_nodes, "routes": route | match}
            for kind, value in values.items():
                etcd.put(f"/apisix/{kind}/{value['id']}".encode(), compact_json(value | common))
