"""Healthy databases, written by the real programs. A correct report accuses nothing in them.

The recordings were made with etcd 3.4.23 and these programs, which must be on the PATH:

vault           Vault 2.0.1
weed            SeaweedFS 4.18
milvus          Milvus 2.3.5: the files `data/bin/*.lzma` of the PyPI package `milvus`, decompressed
                into one directory. It cannot bind to one address, so record it in a network
                namespace that has only loopback (`unshare --net`, then `ip link set lo up`).
tooz            tooz 9.2.0 with etcd3gw 2.8.0, which are imported instead
Kubernetes      kube-apiserver and kube-controller-manager 1.34.3, from KUBE_APISERVER

Each is a snapshot that was taken while the program was running, and takes minutes to record.
"""

from __future__ import annotations

import importlib
import json
import random
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

from tests.cluster.client import Client
from tests.cluster.harness import free_port, serving, wait_until
from tests.cluster.space_stories import large_cluster
from tests.cluster.space_stories.large_cluster import APPS, TEAMS
from tests.cluster.space_stories.objects import digest
from tests.cluster.space_stories.story import Recorder, Story, running_etcd
from tests.cluster.vault import running_vault

WAIT_SECONDS = 180.0

Workload = Callable[[Path, Client], AbstractContextManager[None]]
"""Starts a program and uses it on entry, and stops it on exit."""


def while_running(workload: Workload) -> Recorder:
    def record(directory: Path) -> bytes:
        with running_etcd(directory) as etcd, workload(directory, etcd.connect(WAIT_SECONDS)):
            return b"".join(etcd.connect(WAIT_SECONDS).snapshot())

    return record


def _request(server: Client, method: str, path: str, body: bytes | None = None) -> bytes:
    status, response = server.send(method, path, body)
    assert status < HTTPStatus.MULTIPLE_CHOICES, f"{method} {path}: {status} {response!r}"
    return response


@contextmanager
def vault(directory: Path, store: Client) -> Iterator[None]:
    """Teams store and rotate secrets, and their services log in and get keys and certificates."""
    kinds = ("database", "cache", "smtp", "oauth", "webhook")
    secrets = [f"{team}/{app}/{kind}" for team in TEAMS for app in APPS for kind in kinds]
    with running_vault(directory, [store.url]) as server:
        server.mount_kv("secret")
        for number, name in enumerate(secrets + secrets[::6] + secrets[::18]):
            data = {"username": name.replace("/", "-"), "password": digest(number)[:24]}
            server.call("POST", f"secret/data/{name}", {"data": data})
        for name in secrets[7::50]:
            server.call("DELETE", f"secret/metadata/{name}")
        for engine in ("pki", "transit"):
            server.call("POST", f"sys/mounts/{engine}", {"type": engine})
        authority = {"common_name": "Example CA", "key_type": "ec", "ttl": "720h"}
        server.call("POST", "pki/root/generate/internal", authority)
        role = {"allowed_domains": "example.com", "allow_subdomains": True, "key_type": "ec"}
        server.call("POST", "pki/roles/service", role | {"ttl": "72h"})
        for team in TEAMS:
            server.call("POST", f"transit/keys/{team}")
            server.call("POST", "pki/issue/service", {"common_name": f"{team}.example.com"})
            policy = f'path "secret/data/{team}/*" {{ capabilities = ["read"] }}'
            credentials = server.add_approle(team, policy, token_ttl="1h", token_max_ttl="24h")
            tokens = [server.login(credentials) for _ in APPS]
            for app, token in zip(APPS, tokens, strict=True):
                server.call("GET", f"secret/data/{team}/{app}/database", token=token)
            server.call("POST", "auth/token/renew-self", token=tokens[0])
            server.call("POST", "auth/token/revoke-self", token=tokens[-1])
        yield


@contextmanager
def seaweedfs(directory: Path, store: Client) -> Iterator[None]:
    """Files are uploaded to three buckets. After a compaction, some are renamed or deleted."""
    ports = {
        f"{part}.port{suffix}": free_port()
        for part in ("master", "volume", "filer", "s3")
        for suffix in ("", ".grpc")
    }
    (directory / "filer.toml").write_text(
        f'[etcd]\nenabled = true\nservers = "{store.url}"\n'
        'key_prefix = "seaweedfs."\ntimeout = "30s"\n'
    )
    command = ["weed", "server", "-s3", "-s3.port.iceberg=0", "-dir=.", "-master.telemetry=false"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.volumeSizeLimitMB=64"]
    command += ["-volume.max=60", *(f"-{name}={port}" for name, port in ports.items())]
    master = f"127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"
    buckets = {"photos": "jpg", "invoices": "pdf", "exports": "csv"}
    script = "".join(
        f"s3.bucket.create -name {bucket}\n"
        f"s3.configure -user {bucket}-service -buckets {bucket} -actions Read,Write,List"
        f" -access_key {digest(bucket)[:20]} -secret_key {digest(bucket)[20:60]} -apply\n"
        for bucket in buckets
    )
    files = [
        f"/buckets/{bucket}/2026/{1 + number // 70:02}/{digest(bucket, number)[:8]}.{extension}"
        for number in range(840)
        for bucket, extension in buckets.items()
    ]
    filer = Client(f"http://127.0.0.1:{ports['filer.port']}", WAIT_SECONDS)

    def upload(names: list[str]) -> None:
        for name in names:
            _request(filer, "PUT", name, name.encode() * random.randrange(30, 300))

    def accepts_writes() -> bool:
        return filer.send("PUT", "/README.txt", b"File storage\n")[0] == HTTPStatus.CREATED

    with serving(command, directory), closing(filer):
        wait_until("the filer accepts writes", accepts_writes, WAIT_SECONDS)
        shell = ["weed", "shell", f"-master={master}"]
        subprocess.run(
            shell, input=script.encode(), capture_output=True, check=True, timeout=WAIT_SECONDS
        )
        upload(files[:2100])
        store.compact(store.revision(), physical=True)
        upload(files[2100:] + files[5::61])
        for name in files[::29]:
            _request(filer, "POST", f"{name.replace('/2026/', '/archive/')}?mv.from={name}")
        for name in files[1::29]:
            _request(filer, "DELETE", name)
        yield


@contextmanager
def tooz(_: Path, store: Client) -> Iterator[None]:
    """Six workers join groups, send heartbeats, and lock the volumes that they work on."""
    coordination = importlib.import_module("tooz.coordination")
    url = f"etcd3+{store.url}?api_version=v3"
    groups = (b"cinder-volume", b"ceilometer-polling", b"gnocchi-processing")
    volumes = [uuid.UUID(digest(number)[:32]) for number in range(60)]

    def work(number: int, worker: Any) -> None:
        choices = random.Random(number)
        for _ in range(100):
            volume = choices.choice(volumes)
            action = choices.choice(("attach_volume", "detach_volume", "create_snapshot"))
            with worker.get_lock(f"cinder-{volume}-{action}".encode())(WAIT_SECONDS):
                time.sleep(choices.uniform(0.1, 0.6))
            time.sleep(choices.uniform(0, 0.6))

    with ExitStack() as stack:
        workers = [coordination.get_coordinator(url, f"controller-{n}".encode()) for n in range(6)]
        for number, worker in enumerate(workers):
            worker.start(start_heart=True)
            stack.callback(worker.stop)
            for group in groups:
                worker.join_group_create(group, {"weight": 1, "zone": f"az{number % 3}"})
        with ThreadPoolExecutor(len(workers)) as threads:
            list(threads.map(work, range(len(workers)), workers))
        workers[-1].leave_group(groups[0]).get()
        assert workers[0].get_lock(b"cinder-periodic-tasks").acquire(blocking=False)
        yield


def _milvus_call(server: Client, method: str, path: str, **body: object) -> None:
    with closing(server):  # Milvus drops idle connections.
        content = _request(server, method, f"/api/v1/{path}", json.dumps(body).encode())
    response = json.loads(content)
    assert not response.get("status", response).get("error_code"), response


def _create_collection(server: Client, name: str) -> None:
    int64, float_vector = 5, 101
    dimensions = [{"key": "dim", "value": "16"}]
    fields = [
        {"name": "id", "data_type": int64, "is_primary_key": True, "autoID": True},
        {"name": "embedding", "data_type": float_vector, "type_params": dimensions},
    ]
    schema = {"name": name, "fields": fields}
    _milvus_call(server, "POST", "collection", collection_name=name, schema=schema)
    index = {"index_type": "IVF_FLAT", "metric_type": "L2", "params": '{"nlist": 16}'}
    options = [{"key": key, "value": value} for key, value in index.items()]
    _milvus_call(
        server, "POST", "index", collection_name=name, field_name="embedding", extra_params=options
    )
    _milvus_call(server, "POST", "collection/load", collection_name=name)


def _insert_and_flush(server: Client, names: list[str], rows: int = 1100) -> None:
    for name in names:
        vectors = [[round(random.random(), 3) for _ in range(16)] for _ in range(rows)]
        data = [{"field_name": "embedding", "type": 101, "field": vectors}]
        _milvus_call(
            server, "POST", "entities", collection_name=name, fields_data=data, num_rows=rows
        )
    _milvus_call(server, "POST", "persist", collection_names=names)


@contextmanager
def milvus(directory: Path, store: Client) -> Iterator[None]:
    """Collections are indexed, loaded and filled. Ingestion continues after a compaction."""
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "Milvus listens on all interfaces; use a network namespace"
    program = shutil.which("milvus")
    assert program, "Milvus is not installed"
    roles = ("rootCoord", "dataCoord", "queryCoord", "dataNode", "queryNode", "indexNode")
    channels = {  # These have no built-in defaults. The values are from the shipped milvus.yaml.
        "cluster": "by-dev",
        "rootCoordDml": "rootcoord-dml",
        "rootCoordTimeTick": "rootcoord-timetick",
        "dataCoordTimeTick": "datacoord-timetick-channel",
        "replicateMsg": "replicate-msg",
    }
    settings = {role: {"port": free_port()} for role in roles} | {
        "proxy": {"port": free_port(), "internalPort": free_port()},
        "etcd": {"endpoints": store.url.removeprefix("http://"), "rootPath": "by-dev"},
        "mq": {"type": "rocksmq"},
        "rocksmq": {"path": str(directory / "rocksmq")},
        "localStorage": {"path": str(directory / "storage")},
        "common": {"storageType": "local", "chanNamePrefix": channels},
    }
    (directory / "configs").mkdir()
    (directory / "configs/milvus.yaml").write_text(json.dumps(settings))
    (directory / "configs/glog.conf").touch()
    port = free_port()
    environment = {
        "LD_LIBRARY_PATH": str(Path(program).parent),
        "METRICS_PORT": str(port),
        "MILVUS_RUN_DIR": str(directory / "run"),
    }
    server = Client(f"http://127.0.0.1:{port}", WAIT_SECONDS)
    names = ["products", "articles", "images", "tickets", "users", "experiment"]

    def is_ready() -> bool:
        paths = ("/healthz", "/api/v1/health")
        return all(server.send("GET", path)[0] == HTTPStatus.OK for path in paths)

    with serving([program, "run", "standalone"], directory, **environment), closing(server):
        wait_until("Milvus is ready", is_ready, WAIT_SECONDS)
        for name in names:
            _create_collection(server, name)
        for _ in range(4):
            _insert_and_flush(server, names)
            time.sleep(8)
        _milvus_call(server, "DELETE", "collection", collection_name=names.pop())
        store.compact(store.revision(), physical=True)
        for _ in range(3):
            _insert_and_flush(server, names[:3])
            time.sleep(30)
        yield


HEALTHY = [
    Story(
        "healthy-vault",
        while_running(vault),
        "Vault with HA has 200 KV secrets, 40 AppRole logins, PKI and transit; never compacted.",
        culprits=0,
    ),
    Story(
        "healthy-seaweedfs",
        while_running(seaweedfs),
        "A SeaweedFS filer stored 2,520 files and three S3 identities; compacted after 2,100.",
        culprits=0,
    ),
    Story(
        "healthy-tooz",
        while_running(tooz),
        "Six tooz workers in three groups took and released 600 locks; never compacted.",
        culprits=0,
    ),
    Story(
        "healthy-milvus",
        while_running(milvus),
        "Milvus serves five collections and dropped a sixth; compacted 90 seconds ago.",
        culprits=0,
    ),
    Story(
        "healthy-kubernetes-large",
        large_cluster.record,
        "200 namespaces run 2,040 Pods; ten installs and eight releases follow the compaction.",
        culprits=0,
    ),
]
