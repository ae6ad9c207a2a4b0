"""Switches the members of a real etcd cluster to esker and back, and compares what they hold."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from esker.process.launcher import COMMAND
from tests.cluster.backups import served
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import ANY_ETCD, ON_REFERENCE, Programs
from tests.cluster.harness import Cluster, Member
from tests.cluster.operating import follow, says

on_each_etcd = pytest.mark.parametrize("etcd", [pytest.param(ANY_ETCD, id="etcd"), ON_REFERENCE])
also_in_the_gate = pytest.mark.parametrize(
    "etcd", [pytest.param(ANY_ETCD, id="etcd", marks=pytest.mark.gate), ON_REFERENCE]
)


def switch(members: Iterable[Member]) -> None:
    for member in members:
        if member.running:
            member.stop()
        member.command = COMMAND
        member.start()


def kill(members: Iterable[Member]) -> None:
    for member in members:
        member.kill()


def go_back(cluster: Cluster, etcd: Programs, *login: str) -> None:
    """Follow the logs up to the point of starting etcd."""
    file = str(cluster[0].directory / "back.db")
    advice = [says(member, "To go back to etcd").replace("back.db", file) for member in cluster]
    follow(advice[0].replace("`eskerctl", " ".join(["`eskerctl", *login])), "eskerctl", cluster[0])
    kill(cluster)
    for member, line in zip(cluster, advice, strict=True):
        follow(line.replace(f"`{Path(etcd.etcdutl).name} ", f"`{etcd.etcdutl} "), etcd.etcdutl)
        member.command = (etcd.etcd,)


def hash_of(member: Member, *flags: str) -> int:
    """The gateway of etcd 3.4 lacks this call."""
    (found,) = json.loads(ok("endpoint", "hashkv", "-w=json", *flags, at=member.client_url))
    return int(found["HashKV"]["hash"])


def digests(directory: Path) -> dict[Path, bytes]:
    files = filter(Path.is_file, directory.rglob("*"))
    return {f.relative_to(directory): hashlib.sha256(f.read_bytes()).digest() for f in files}


def identity(cluster: Cluster) -> object:
    members = sorted(cluster[0].client.members(), key=lambda each: each["ID"])
    return cluster[0].client.status()["header"]["cluster_id"], [m.id for m in cluster], members


def has_color(cluster: Cluster, color: str = "red") -> bool:
    cluster.wait_healthy()
    return all(served(each.client)[b"color"].value == color.encode() for each in cluster)


def overwrite(path: Path, old: bytes, new: bytes) -> None:
    path.write_bytes(path.read_bytes().replace(old, new))
