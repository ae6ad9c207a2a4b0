"""The single executable, in a container that has glibc and zlib but no Python, not even a shell."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from PyInstaller.archive.readers import CArchiveReader

from esker.analyzer.analysis import PARALLEL_BYTES_MIN
from tests.cluster.certificates import Authority
from tests.cluster.eskerctl import ok, run
from tests.cluster.etcd_programs import ANY_ETCD, needs_etcd
from tests.cluster.harness import ROOT, Cluster
from tests.docs.pages import steps
from tests.etcd_snapshots import unpack
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("executable")]

SYSTEM_LIBRARY = re.compile(r"=> (\S+/lib(?:c|m|dl|rt|pthread|util|resolv|z)\.so\.\d)$", re.M)


def output(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def executable() -> Path:
    output("make", "eskerctl", f"BIN={Path(sys.executable).parent}", "READY=")
    return ROOT / "build/eskerctl"


@pytest.fixture(scope="module")
def image(executable: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if not shutil.which("docker") or run("info", program=("docker",)).code:
        pytest.skip("no Docker engine")
    loader = re.findall(r"^\s(/\S+)", output("ldd", executable), re.M)
    libraries = SYSTEM_LIBRARY.findall(output(shutil.which("ldconfig") or "/sbin/ldconfig", "-p"))
    directory = tmp_path_factory.mktemp("image")
    with tarfile.open(directory / "root.tar", "w", dereference=True) as root:
        root.add(directory, "tmp", recursive=False)
        root.add(executable, "eskerctl")
        for path in (*loader, *libraries, "/usr/bin/env"):
            root.add(path)
    name = f"esker-test-executable-{os.getpid()}"
    output("docker", "import", directory / "root.tar", name)
    yield name
    output("docker", "image", "rm", "--force", name)


def inside(image: str, volume: str, command: str) -> str:
    options = ("--rm", "--network=host", f"--volume={volume}:ro")
    return output("docker", "run", *options, image, *shlex.split(command))


def test_the_package_data_is_included(executable: Path) -> None:
    tracked = [
        path
        for folder in ("esker/objects", "esker/node/web/static")
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix not in (".py", ".pyc")
    ]
    assert tracked
    assert {str(path.relative_to(ROOT)) for path in tracked} <= set(CArchiveReader(executable).toc)


def test_it_says_that_it_lacks_s3(executable: Path) -> None:
    done = run("backup", "list", "s3://bucket", program=(str(executable),))
    assert "no S3" in done.err


def test_a_snapshot_is_analyzed(image: str, tmp_path: Path) -> None:
    path = unpack("kubernetes-3.6", tmp_path)
    expected = json.loads(ok("space", "--from", str(path), "-w", "json", at="unused"))
    volume, command = f"{tmp_path}:{tmp_path}", f"./eskerctl space --from {path}"
    assert json.loads(inside(image, volume, f"{command} -w json")) == expected
    # A file of this size is shared with a worker process, which runs the executable again.
    os.truncate(path, PARALLEL_BYTES_MIN)
    assert "/registry/" in inside(image, volume, command)


@needs_etcd
def test_the_command_for_a_kubeadm_node(image: str, tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    authority = Authority(pki)
    shutil.copy(authority.certificate, pki / "ca.crt")
    for path, suffix in zip(authority.issue("healthcheck-client"), (".crt", ".key"), strict=True):
        path.rename(pki / f"healthcheck-client{suffix}")
    certificate, key = authority.issue("server")
    flags = {
        "cert-file": certificate,
        "key-file": key,
        "trusted-ca-file": authority.certificate,
        "client-cert-auth": "true",
    }
    tls = (f"--cacert={authority.certificate}", f"--cert={certificate}", f"--key={key}")
    (step,) = steps(ROOT / "docs/installation.md", "tests/docker/test_executable.py")
    with Cluster(tmp_path, 1, flags) as cluster:
        etcd = cluster[0]
        etcd.command = (ANY_ETCD.etcd,)
        etcd.client_url = at = etcd.client_url.replace("http:", "https:")
        etcd.start()
        wait_until("etcd serves", lambda: run("put", "/planted/a", "1", *tls, at=at).code == 0)
        volume = f"{pki}:/etc/kubernetes/pki/etcd"
        command = step.text.replace("\\\n", "").replace("https://127.0.0.1:2379", at)
        assert "/planted/" in inside(image, volume, command)
        printed = inside(image, volume, command.replace(" space ", " lock ") + " a /usr/bin/env")
        assert "ETCD_LOCK_KEY=a/" in printed
        assert "LD_LIBRARY_PATH" not in printed
