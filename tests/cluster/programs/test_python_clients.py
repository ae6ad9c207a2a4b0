"""The unmodified test suites of three Python etcd clients pass with esker as with etcd 3.7.

pip downloads the versions named here. Without network access, these tests are skipped.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from xml.etree import ElementTree

import pytest

from tests.cluster.etcd_programs import (
    ANY_ETCD,
    RECORDINGS,
    REFERENCE,
    needs_etcd,
    reference_output,
)
from tests.cluster.harness import Cluster, Member
from tests.scripts import script

pytestmark = [pytest.mark.compat, needs_etcd]  # The suites run etcdctl.

LIMIT_SECONDS = 300
URL = "http://127.0.0.1:PORT"


class Suite(NamedTuple):
    """One package's tests.

    - `requirements`: packages that our environment lacks or has in too new a version.
    - `variables`: tell the tests where the first member is. PORT stands for its port.
    - `conftest`: its body becomes the suite's conftest.py, and gets that port.
    """

    package: str
    requirements: tuple[str, ...]
    flags: tuple[str, ...]
    variables: dict[str, str]
    conftest: Callable[[int], None] | None = None

    def __str__(self) -> str:
        return self.package.partition("=")[0]


def configure_aetcd(port: int) -> None:
    import aetcd

    initialize = aetcd.Client.__init__
    initialize.__defaults__ = ("127.0.0.1", port, *initialize.__defaults__[2:])


def configure_etcd3(port: int) -> None:
    import etcd3
    import hypothesis

    etcd3.client.__defaults__ = ("127.0.0.1", port, *etcd3.client.__defaults__[2:])
    # Some tests run a command for each of 100 examples.
    hypothesis.settings.register_profile(
        "few", max_examples=5, suppress_health_check=list(hypothesis.HealthCheck)
    )
    hypothesis.settings.load_profile("few")


# Some tests of both suites connect to the default port.
AETCD = Suite(
    "aetcd==1.0.0",
    ("pytest-mock==3.15.1",),
    ("--with-cluster",),
    {"TEST_ETCD_HTTP_URL": URL},
    configure_aetcd,
)
ETCD3 = Suite(
    "etcd3==0.12.0",
    ("protobuf==3.20.3", "mock==5.2.0", "six==1.17.0", "tenacity==6.3.1"),
    (),
    {"ETCDCTL_ENDPOINTS": URL, "TEST_ETCD_VERSION": "v3.4.0"},
    configure_etcd3,
)
ETCD3GW = Suite(
    "etcd3gw==2.8.0",
    ("oslotest==6.2.0", "fixtures==4.3.2", "testtools==2.9.2"),
    (),
    {"TOOZ_TEST_HTTP_URL": URL, "TOOZ_TEST_ETCD_PORT": "PORT"},
)


def pip(*words: str) -> None:
    """Run pip; without a package index the test is skipped."""
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"{shlex.join(words)}: {done.stderr.splitlines()[-1]}")


@pytest.fixture(params=[AETCD, ETCD3, ETCD3GW], ids=str)
def suite(request: pytest.FixtureRequest, tmp_path: Path) -> Suite:
    """A suite, unpacked in `tmp_path/source`. Its requirements are in `tmp_path/packages`."""
    wanted: Suite = request.param
    pip(
        "download",
        "--quiet",
        "--no-deps",
        f"--no-binary={wanted}",  # With :all:, pip would also compile the build tools.
        f"--dest={tmp_path}",
        wanted.package,
    )
    target = f"--target={tmp_path / 'packages'}"
    pip("install", "--quiet", "--no-deps", target, *wanted.requirements)
    (archive,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(archive) as packed:
        packed.extractall(tmp_path, filter="data")
    archive.with_suffix("").with_suffix("").rename(tmp_path / "source")
    return wanted


class Servers:
    """Three members, with the names and helper programs that the suites expect.

    The suites normally start servers with pifpaf. They pause the second and third member, whose
    PIDs they get from pgrep.
    """

    def __init__(self, root: Path, command: tuple[str, ...]) -> None:
        self.cluster = Cluster(root)
        peers = [f"pifpaf{n}={member.peer_url}" for n, member in enumerate(self.cluster)]
        for number, member in enumerate(self.cluster):
            member.command = command
            member.flags |= {"name": f"pifpaf{number}", "initial-cluster": ",".join(peers)}
        self.programs = root / "programs"
        self.programs.mkdir()
        (self.programs / "etcdctl").symlink_to(ANY_ETCD.etcdctl)

    def start(self) -> None:
        self.cluster.start()
        script = self.programs / "pgrep"
        pids = [member.process.pid for member in self.cluster if member.process]
        script.write_text(f"#!/bin/sh\nprintf '%s\\n' {pids[1]} {pids[2]}\n")
        script.chmod(0o755)

    def run(self, suite: Suite, folder: Path) -> None:
        """Run the tests with these servers. Their results are in `results.xml`."""
        source = self.programs.parent / "source"
        shutil.copytree(folder / "source", source)
        port = str(urlsplit(self.cluster[0].client_url).port)
        if suite.conftest:
            (source / "conftest.py").write_text(script(suite.conftest, int(port)))
        inherited = {name: text for name, text in os.environ.items() if name[:7] != "PYTEST_"}
        environment = inherited | {
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "PYTHONPATH": str(folder / "packages"),
            "ETCDCTL_API": "3",
            **{name: text.replace("PORT", port) for name, text in suite.variables.items()},
        }
        pytest_words = ["-m", "pytest", "-o", "addopts=", "--junitxml=results.xml", *suite.flags]
        with (source / "log").open("wb") as log:
            subprocess.run(
                [sys.executable, *pytest_words],
                cwd=source,
                env=environment,
                stdout=log,
                stderr=log,
                timeout=LIMIT_SECONDS,
                check=False,
            )

    def results(self) -> dict[str, str]:
        """The result of each test: passed, failed, error or skipped."""
        tree = ElementTree.parse(self.programs.parent / "source/results.xml")
        return {
            f"{case.get('classname')}::{case.get('name')}": next(
                (found.tag for found in case if found.tag in ("failure", "error", "skipped")),
                "passed",
            )
            for case in tree.iter("testcase")
        }


@pytest.mark.timeout(600)
def test_same_tests_pass_as_with_etcd(suite: Suite, tmp_path: Path) -> None:
    def summary(name: str, command: tuple[str, ...]) -> str:
        """The number of tests that pass, and the results of the others."""
        servers = Servers(tmp_path / name, command)
        with servers.cluster:
            servers.start()
            servers.run(suite, tmp_path)
        results = servers.results()
        others = [f"{result} {test}\n" for test, result in results.items() if result != "passed"]
        passed = len(results) - len(others)
        assert passed > 35
        return f"{passed} passed\n" + "".join(sorted(others))

    expected = reference_output(
        RECORDINGS / f"{suite}.txt", lambda: summary("etcd", (REFERENCE.etcd,))
    )
    assert summary("esker", Member.command) == expected
