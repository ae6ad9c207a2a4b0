"""What a story is, and the etcd on which it is played."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar, NamedTuple

from tests.cluster.client import Client
from tests.cluster.etcd_programs import ANY_ETCD
from tests.cluster.harness import Member

Recorder = Callable[[Path], bytes]
"""Plays a story in an empty directory, and returns the database."""

_RANDOM = random.Random(0).randbytes(1 << 15)


class Story(NamedTuple):
    """A database with a known cause, and the facts that a correct report on it contains."""

    name: str
    """The file in `tests/etcd_snapshots`."""
    record: Recorder
    cause: str
    names: tuple[str, ...] = ()
    """Strings that the first `culprits` findings contain; the first one, if it is 0."""
    compaction_helps: bool | None = None
    """Whether a compaction frees most of the culprit's space. None if the culprits differ."""
    never: tuple[str, ...] = ()
    """Strings that those findings do not contain: bystanders, wrong counts and secrets."""
    culprits: int = 1
    quota: str = ""
    """A quota against which the cause matters, if it is no fault by itself."""

    @property
    def healthy(self) -> bool:
        return not self.culprits


def noise(seed: int | str, size: int) -> bytes:
    """Bytes that look like ciphertext. They come from one pool, so that recordings compress."""
    start = random.Random(seed).randrange(len(_RANDOM) - size)
    return _RANDOM[start : start + size]


class Etcd(Member):
    command: ClassVar = (ANY_ETCD.etcd,)


@contextmanager
def running_etcd(directory: Path, flags: dict[str, str] | None = None) -> Iterator[Etcd]:
    etcd = Etcd("n1", directory / "etcd")
    etcd.flags = {"initial-cluster": f"n1={etcd.peer_url}", "unsafe-no-fsync": "true"}
    etcd.flags |= flags or {}
    etcd.start()
    try:
        etcd.wait_healthy()
        yield etcd
    finally:
        etcd.end()


def on_etcd(plant: Callable[[Client], None], **flags: str) -> Recorder:
    """Record what `plant` writes to a new etcd. The result is a copy of `member/snap/db`."""

    def record(directory: Path) -> bytes:
        options = {name.replace("_", "-"): value for name, value in flags.items()}
        with running_etcd(directory, options) as etcd:
            plant(etcd.client)
            etcd.stop()
            return (etcd.data_dir / "member/snap/db").read_bytes()

    return record
