"""eskerctl, beside etcdctl or etcdutl where they have the command. The server is always esker, and
CPU time is the command's own.
"""

from __future__ import annotations

import sys
import time

from tests.bench import kubernetes_objects
from tests.bench.json_api import under_load
from tests.bench.rig import ESKERCTL, LIMIT_SECONDS, PREFIX, Rig, key, megabytes, row, run
from tests.cluster.backups import BackupProcess
from tests.cluster.etcd_programs import REFERENCE
from tests.cluster.harness import Cluster
from tests.cluster.json_client import prefix_end


def program(rig: Rig, cluster: Cluster) -> tuple[str, ...]:
    words = (REFERENCE.etcdctl,) if rig.side == "etcdctl" else ESKERCTL
    return (*words, f"--endpoints={cluster[0].endpoint}", f"--command-timeout={LIMIT_SECONDS}s")


@row("eskerctl --help", 1, 1, rival="`import asyncio`", words=["--help"])
@row("eskerctl get", 1, 1, rival="`import asyncio`", words=["get", key(0)])
def start(rig: Rig, keys: int, words: list) -> None:
    if rig.side == "esker":
        rig.command(*program(rig, rig.cluster(keys, size=1)), *words, times=10)
    else:
        rig.command(sys.executable, "-c", "import asyncio", times=10)


@row("eskerctl get --prefix of {:,} keys", 100_000, rival="etcdctl")
def listing(rig: Rig, keys: int) -> None:
    output = rig.command(*program(rig, rig.cluster(keys, size=1)), "get", "--prefix", PREFIX)
    assert output.count("\n") == 2 * keys


@row("eskerctl snapshot save of {:,} keys of 1 kB", 20_000, rival="etcdctl")
def save(rig: Rig, keys: int) -> None:
    words = program(rig, rig.cluster(keys, 1000, size=1))
    rig.command(*words, "snapshot", "save", rig.directory / "db")


@row("eskerctl space of {:,} MB of Kubernetes objects", 100, rival="")
def space(rig: Rig, size: int) -> None:
    kubernetes_objects.write_database(rig.directory / "db", size * 1e6)
    rig.command(*ESKERCTL, "space", "--from", rig.directory / "db")


@row("eskerctl undo of {:,} deleted keys", 10_000, rival="")
def undo(rig: Rig, keys: int) -> None:
    cluster = rig.cluster(keys)
    client = cluster[0].client
    revision = client.revision()
    client.delete(PREFIX, prefix_end(PREFIX))
    with rig.beside_a_writer(cluster[0]):
        run(*program(rig, cluster), "undo", PREFIX, f"--to={revision}", "--yes")
    assert client.prefix(PREFIX, count_only=True).count == keys


@row("eskerctl quota set on {:,} keys", 20_000, rival="")
def quota(rig: Rig, keys: int) -> None:
    cluster = rig.cluster(keys)
    with rig.beside_a_writer(cluster[0]):
        run(*program(rig, cluster), "quota", "set", PREFIX, "1GiB")


@row("eskerctl backup of {:,} keys of 1 kB", 20_000, rival="")
def backup(rig: Rig, keys: int) -> None:
    cluster, files = rig.cluster(keys, 1000, size=1), rig.directory
    client, process = (
        cluster[0].client,
        BackupProcess(files / "to", cluster.endpoints, files / "log"),
    )
    process.start()
    rig.callback(process.kill)
    with rig.timed("first snapshot"):
        process.wait_for(first := client.revision(), LIMIT_SECONDS)
    before = process.metric("process_cpu_seconds_total")
    with under_load(cluster):
        time.sleep(5)
    rig.settle(cluster)
    process.wait_for(last := client.revision())
    cpu = process.metric("process_cpu_seconds_total") - before
    rig.figures["CPU per put, µs"] = cpu / (last - first) * 1e6
    rig.figures["peak memory, MB"] = megabytes(process.process.pid, "VmHWM")
    with rig.timed("restore"):
        run(*ESKERCTL, "backup", "restore", files / "to", files / "restored.db")
