"""Publicly documented etcd deployments start esker once the program name is changed.

The files in `deployments` follow the real formats. The test replaces only addresses, ports and
directories.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
import yaml

from tests.cluster.certificates import Authority
from tests.cluster.harness import ROOT, STOP_SECONDS, free_port

DEPLOYMENTS = sorted((Path(__file__).parent / "deployments").iterdir())

Start = tuple[list[str], dict[str, str]]
"""etcd's arguments and environment."""


def read_unit(text: str) -> Start:
    (command,) = re.findall(r"^ExecStart=((?:.*\\\n)*.*)$", text, re.MULTILINE)
    return shlex.split(command.replace("\\\n", " "))[1:], {}


def read_environment(text: str) -> Start:
    lines = [line for line in text.splitlines() if line and line[0] != "#"]
    return [], dict(line.split("=", 1) for line in lines)


def read_pod(text: str) -> Start:
    return yaml.safe_load(text)["spec"]["containers"][0]["command"][1:], {}


def read_compose(text: str) -> Start:
    service = yaml.safe_load(text)["services"]["etcd"]
    return shlex.split(service["command"])[1:], dict(
        line.split("=", 1) for line in service["environment"]
    )


def start_of(deployment: Path, text: str, directory: Path) -> Start:
    if deployment.name == "etcd.conf.yml":
        (directory / deployment.name).write_text(text)
        return [f"--config-file={directory / deployment.name}"], {}
    if deployment.suffix == ".service":
        return read_unit(text)
    if deployment.suffix == ".env":
        return read_environment(text)
    return read_compose(text) if "services:" in text else read_pod(text)


@pytest.fixture
def replaced(tmp_path: Path) -> Mapping[str, str]:
    """Maps the addresses, ports and directories in the files to this test's."""
    authority = Authority(tmp_path / "tls", "ca")
    for name in ("kubernetes", "server", "peer", "member-node1"):
        authority.issue(name)
    return {
        "10.240.0.10": "127.0.0.1",
        "/var/lib/etcd": str(tmp_path / "data"),
        **dict.fromkeys(
            ("/etc/kubernetes/pki/etcd", "/etc/ssl/etcd/ssl", "/etc/etcd"), str(tmp_path / "tls")
        ),
        **{f":{port}": f":{free_port()}" for port in (2379, 2380, 2381)},
    }


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[socket.socket]:
    """The systemd notification socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as messages:
        messages.bind(str(tmp_path / "notify"))
        messages.settimeout(60)
        yield messages


@pytest.mark.parametrize(
    "deployment",
    [
        pytest.param(path, id=path.name, marks=[pytest.mark.gate] if path.stem == "kubeadm" else [])
        for path in DEPLOYMENTS
    ],
)
def test_etcd_deployment(
    deployment: Path, tmp_path: Path, replaced: Mapping[str, str], manager: socket.socket
) -> None:
    # Replace in one pass, because a free port such as 23807 begins with one of etcd's ports.
    pattern = "|".join(map(re.escape, replaced))
    text = re.sub(pattern, lambda found: replaced[found.group()], deployment.read_text())
    arguments, environment = start_of(deployment, text, tmp_path)
    inherited = {name: text for name, text in os.environ.items() if name[:5] != "ETCD_"}
    # The compose file sets no peer URLs, and another test may be using the default port.
    environment = {"ETCD_LISTEN_PEER_URLS": f"http://localhost:{free_port()}", **environment}
    environment |= {"PYTHONPATH": str(ROOT), "NOTIFY_SOCKET": str(tmp_path / "notify")}
    for _ in range(2):
        with (tmp_path / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "esker", *arguments],
                cwd=tmp_path,
                env=inherited | environment,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        try:
            while (message := manager.recv(100)) != b"READY=1":
                assert message.startswith(b"EXTEND_TIMEOUT_USEC=")
        finally:
            process.terminate()
            code = process.wait(STOP_SECONDS)
            print((tmp_path / "log").read_text())
        assert code == 0
