"""The etcd programs that tests run.

- `REFERENCE` is etcd 3.7, from the directory that ETCD_BIN names. esker's responses are compared
  with no other release. Without it, tests use responses that were recorded from it.
- `ANY_ETCD` is for tests where the version does not matter: Debian's etcd-server and etcd-client
  from PATH, or else the reference.

To record again, run the test with ETCD_BIN and ESKER_REWRITE_TRACES=1, and review the diff.
"""

from __future__ import annotations

import lzma
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cluster.harness import Cluster, Member


class Programs(NamedTuple):
    """The paths of one release's programs. They are empty if it is not installed."""

    etcd: str = ""
    etcdctl: str = ""
    etcdutl: str = ""


def _reference() -> Programs:
    if directory := os.environ.get("ETCD_BIN"):
        return Programs(*(str(Path(directory, name).absolute()) for name in Programs._fields))
    return Programs()


def _any_etcd() -> Programs:
    etcd, etcdctl = shutil.which("etcd"), shutil.which("etcdctl")
    if not etcd or not etcdctl:
        return _reference()
    # In 3.4, etcdctl has the commands that later moved to etcdutl.
    return Programs(etcd, etcdctl, shutil.which("etcdutl") or etcdctl)


REFERENCE = _reference()
ANY_ETCD = _any_etcd()
REWRITE = os.environ.get("ESKER_REWRITE_TRACES") == "1"
RECORDINGS = Path(__file__).with_name("recorded")

NO_REFERENCE = "ETCD_BIN does not name etcd 3.7"
needs_reference = pytest.mark.skipif(not REFERENCE.etcd, reason=NO_REFERENCE)
needs_etcd = pytest.mark.skipif(not ANY_ETCD.etcd, reason="etcd is not installed")

ON_ESKER = pytest.param(Programs(), id="esker")
ON_ANY_ETCD = pytest.param(ANY_ETCD, id="etcd", marks=[pytest.mark.compat, needs_etcd])
ON_REFERENCE = pytest.param(REFERENCE, id="reference", marks=[pytest.mark.compat, needs_reference])
"""Parameters for a test that runs against several servers."""
on_each_server = pytest.mark.parametrize("server", [ON_ESKER, ON_ANY_ETCD, ON_REFERENCE])


def started(cluster: Cluster, server: Programs) -> Cluster:
    """Start a cluster with this server's program."""
    if server.etcd:
        for member in cluster:
            member.command = (server.etcd,)
    return cluster.start()


def reference_output(recording: Path, run: Callable[[], str]) -> str:
    """Return the result of `run`, which uses the reference, or else the recorded result."""
    open_file = lzma.open if recording.suffix == ".xz" else open
    if not REFERENCE.etcd:
        with open_file(recording, "rb") as file:
            return file.read().decode()
    output = run()
    if REWRITE:
        recording.parent.mkdir(exist_ok=True)
        with open_file(recording, "wb") as file:
            file.write(output.encode())
    return output


on_each_etcd = pytest.mark.parametrize("programs", [ON_ANY_ETCD, ON_REFERENCE])
"""The oldest and the newest etcd that esker exchanges files with."""


@contextmanager
def running_etcd(directory: Path, **flags: object) -> Iterator[Member]:
    """One member of any etcd."""
    with Cluster(directory / "etcd", 1, flags) as cluster:
        yield started(cluster, ANY_ETCD)[0]
