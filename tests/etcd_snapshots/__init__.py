"""Snapshots that `etcdctl snapshot save` took from real etcd servers, and their HashKV.

services-3.5    300 JSON objects, each created and updated three times, half of them deleted
registry-3.4    12 services that register again and again; only the order of the value changes
lock-3.6        a key that is created and deleted 1,500 times
mixed-3.6       binary keys and values, leases, and a user `ann` with the password `secret-of-ann`
                and the role `reader`; compacted at revision 200
kubernetes-3.6  a Kubernetes API server: 200 Services created, some patched, half of them deleted
kubernetes-controllers-3.6
                two field managers fight over the replicas of Deployment shop/web, a controller
                rewrites Application gitops/shop, Helm keeps 40 releases, 7 Leases are renewed, and
                the password in Secret shop/db changes once
kube-flapping   kube-healthy, after the readiness of 12 Pods of shop/checkout flapped
kube-cbor       a kopf operator with a timer; its custom resources are stored as CBOR

The other files are healthy or have planted causes. `stories.toml` describes them, and commit
e7bb3e32 has the programs that recorded most of them, in `tests/cluster/space_stories`.
"""

from __future__ import annotations

import lzma
import tomllib
from pathlib import Path

from esker.node.files.etcd_files.convert import append_digest, to_esker

HASH_KV = {
    "services-3.5": 3824687554,
    "registry-3.4": 2299131245,
    "lock-3.6": 3458894415,
    "mixed-3.6": 1553524358,
    "kubernetes-3.6": 1027872469,
}
"""The HashKV that etcd returns after restoring the file."""
STORIES = tomllib.loads(Path(__file__).with_name("stories.toml").read_text())


def unpack(name: str, directory: Path) -> Path:
    """Write a snapshot to a file in `directory`, and return its path."""
    path = directory / f"{name}.db"
    path.write_bytes(read(name))
    return path


def read(name: str) -> bytes:
    return lzma.decompress((Path(__file__).parent / f"{name}.db.xz").read_bytes())


def in_lmdb_format(snapshot: Path) -> Path:
    """Write the snapshot beside itself in the format of a member's database, with a digest."""
    target = f"{snapshot}.esker"
    to_esker(str(snapshot), target, lambda done, left: None)
    append_digest(target)
    return Path(target)
