"""The rendered pod spec, run as three Docker containers. `Pods` does the kubelet's part.

There is no Kubernetes API, so this also shows what members can do without their cluster spec.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.certificates import Authority
from tests.cluster.harness import ROOT
from tests.cluster.json_client import Client
from tests.helm.chart import needs_helm, output, render
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.docker,
    needs_helm,
    pytest.mark.timeout(1500),
    pytest.mark.xdist_group("pods"),
]

PREFIX = f"esker-test-pods-{os.getpid()}"
NAMES = ("esker-0", "esker-1", "esker-2")
DOMAIN = "esker-peers.default.svc"


@pytest.fixture(scope="module")
def image() -> Iterator[str]:
    base = output(ROOT / "tests/docker/base.sh")
    if base.startswith("skipped: "):
        pytest.skip(base.removeprefix("skipped: "))
    output("docker", "build", "--network=host", f"--build-arg=BASE_IMAGE={base}", "-t", PREFIX, ".")
    yield PREFIX
    output("docker", "image", "rm", "--force", PREFIX)


class Pods:
    """The pods of a StatefulSet. Their volumes are directories under `root`; `tls` is shared."""

    def __init__(self, objects: Any, name: str, root: Path) -> None:
        stateful_set, self._spec = objects["StatefulSet", name], objects["ConfigMap", "esker"]
        self._domain = f"{stateful_set['spec']['serviceName']}.default.svc"
        self._pod = stateful_set["spec"]["template"]["spec"]
        (self._container,) = self._pod["containers"]
        self._root = root

    def start(self, name: str) -> None:
        pod, container = self._pod["securityContext"], self._container["securityContext"]
        options = [
            f"--name={PREFIX}-{name}",
            f"--network={PREFIX}",
            f"--network-alias={name}.{self._domain}",
            f"--hostname={name}",
            f"--user={pod['runAsUser']}:{pod['runAsGroup']}",
            f"--read-only={container['readOnlyRootFilesystem']}",
            f"--security-opt=no-new-privileges={not container['allowPrivilegeEscalation']}",
            *(f"--cap-drop={each}" for each in container["capabilities"]["drop"]),
            "--no-healthcheck",
        ]
        for alias in self._pod.get("hostAliases", ()):
            options += [f"--add-host={host}:{alias['ip']}" for host in alias["hostnames"]]
        for variable in self._container["env"]:
            value = variable.get("value", name).replace("$(ETCD_NAME)", name)
            if reference := variable.get("valueFrom", {}).get("configMapKeyRef"):
                value = self._spec["data"][reference["key"]]
            options.append(f"--env={variable['name']}={value}")
        for mount in self._container["volumeMounts"]:
            path = self._root / ("tls" if mount["name"] == "tls" else f"{mount['name']}-{name}")
            path.mkdir(exist_ok=True)
            for each in (path, *path.iterdir()):
                os.chown(each, -1, pod["fsGroup"])
            path.chmod(0o2770)
            options.append(f"--volume={path}:{mount['mountPath']}{':ro' * ('readOnly' in mount)}")
        options += [f"--entrypoint={each}" for each in self._container.get("command", [])]
        arguments = self._container.get("args", [])
        output("docker", "run", "--detach", *options, self._container["image"], *arguments)

    def start_cluster(self) -> None:
        for name in NAMES:
            self.start(name)
        self.wait_ready()

    def delete(self, name: str, *, wipe: bool = False) -> None:
        subprocess.run(["docker", "rm", "-f", f"{PREFIX}-{name}"], capture_output=True, check=False)
        if wipe:
            shutil.rmtree(self._root / f"data-{name}")

    def is_ready(self, name: str) -> bool:
        probe = self._container["readinessProbe"]["httpGet"]
        port = next(p for p in self._container["ports"] if p["name"] == probe["port"])
        template = "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        address = output("docker", "inspect", template, f"{PREFIX}-{name}")
        assert address, f"{name} has exited"
        with closing(Client(f"http://{address}:{port['containerPort']}")) as client:
            try:
                return client.send("GET", probe["path"])[0] == 200
            except ConnectionRefusedError:
                return False

    def is_alive(self, name: str) -> bool:
        probe = self._container["livenessProbe"]["exec"]["command"]
        command = ["docker", "exec", f"{PREFIX}-{name}", *probe]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def wait_ready(self) -> None:
        wait_until("all pods are ready", lambda: all(map(self.is_ready, NAMES)), 120)

    def ctl(self, name: str, *arguments: str) -> str:
        return output("docker", "exec", f"{PREFIX}-{name}", "eskerctl", *arguments)

    def voters(self) -> set[int]:
        members = json.loads(self.ctl(NAMES[0], "member", "list", "-w", "json"))["members"]
        return {member["ID"] for member in members if not member.get("isLearner")}

    def log(self, name: str) -> str:
        command = ["docker", "logs", f"{PREFIX}-{name}"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr


@pytest.fixture(params=["", "tls"], ids=["plaintext", "tls"])
def objects(request: pytest.FixtureRequest, image: str) -> Any:
    backup = "backup.enabled=true,backup.plain=true"
    return render(f"image={image}", f"tls.secretName={request.param}", backup)


@pytest.fixture
def pods(objects: Any, tmp_path: Path) -> Iterator[Pods]:
    if os.geteuid() != 0:
        pytest.skip("only root can hand volumes to the pods' group")
    authority = Authority(tmp_path / "authority")
    files = (authority.certificate, *authority.issue("esker", host=f"*.{DOMAIN}"))
    (tmp_path / "tls").mkdir()
    for file, name in zip(files, ("ca.crt", "tls.crt", "tls.key"), strict=True):
        file.rename(tmp_path / "tls" / name).chmod(0o440)
    pods = Pods(objects, "esker", tmp_path)
    output("docker", "network", "create", PREFIX)
    yield pods
    for name in NAMES:
        print(f"--- {name}\n{pods.log(name)}")  # pytest shows this only after a failure.
        pods.delete(name)
    output("docker", "network", "rm", PREFIX)


def test_pods_form_a_cluster_and_survive_lost_volumes(pods: Pods) -> None:
    first, second, third = NAMES
    pods.start_cluster()
    assert pods.ctl(first, "put", "color", "red") == "OK"
    pods.ctl(first, "doctor")
    voters = pods.voters()

    output("docker", "kill", "--signal=STOP", f"{PREFIX}-{third}")
    assert [pods.is_alive(name) for name in NAMES] == [True, True, False]
    pods.delete(third)
    pods.start(third)
    pods.wait_ready()
    assert pods.voters() == voters

    pods.delete(first, wipe=True)
    pods.start(first)
    pods.wait_ready()
    assert (len(pods.voters()), len(pods.voters() - voters)) == (3, 1)
    assert pods.ctl(first, "get", "color", "--print-value-only", "--consistency=s") == "red"

    for name in (first, second):
        pods.delete(name, wipe=True)
    for name in (first, second):
        pods.start(name)
    for name in (first, second):
        wait_until(
            f"{name} waits", lambda name=name: "no leader has replaced" in pods.log(name), 60
        )
        assert (pods.is_alive(name), pods.is_ready(name)) == (True, False)
    output("docker", "exec", f"{PREFIX}-{third}", "esker", "recover", "--yes")
    pods.wait_ready()
    assert pods.ctl(first, "get", "color", "--print-value-only") == "red"


def test_the_backup_pod(pods: Pods, objects: Any, tmp_path: Path) -> None:
    backup, name = Pods(objects, "esker-backup", tmp_path), "esker-backup-0"
    try:
        backup.start(name)
        pods.start_cluster()
        wait_until("a snapshot is saved", lambda: " saved " in backup.log(name), 60)
        assert "cluster: ok" in backup.ctl(name, "backup", "verify", "/var/lib/esker/backup")
        # The image has boto3, which gets as far as looking for credentials.
        with pytest.raises(AssertionError, match="Unable to locate credentials"):
            offline = ("run", "--rm", "--network=none", "--entrypoint=eskerctl", PREFIX)
            output("docker", *offline, "backup", "list", "s3://bucket")
    finally:
        print(backup.log(name))
        backup.delete(name)


def test_the_wrong_image_for_kubeadm_says_so(image: str) -> None:
    volume, command = "--tmpfs=/var/lib/etcd:mode=700", ("etcd", "--data-dir=/var/lib/etcd")
    with pytest.raises(AssertionError, match=r"/var/lib/etcd: Permission denied.*--target kubeadm"):
        output("docker", "run", "--rm", "--network=none", "--entrypoint=", volume, image, *command)
