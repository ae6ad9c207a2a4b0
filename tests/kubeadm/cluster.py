"""A kubeadm cluster of three control-plane nodes, each a container with containerd and a kubelet.

The nodes share a bridge in a network namespace of their own, which has no route to anywhere else.
The test's thread enters that namespace, so its clients and child processes reach the cluster.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

import yaml

from tests.cluster.harness import ROOT
from tests.docs.pages import Step, steps
from tests.helm.chart import output
from tests.kubeadm import images
from tests.waiting import wait_until

SERVICES, PODS = "10.96.0.0/16", "10.244.0.0/16"
ENDPOINT = "10.88.0.1:6443"
BRIDGE = "10.88.0.254"
"""The address at which nodes and pods reach the test's own servers."""
WAIT_SECONDS = 300
TOKEN, CERTIFICATE_KEY = "abcdef.0123456789abcdef", "ab" * 32
CAPABILITIES = ("SYS_ADMIN", "NET_ADMIN", "SYS_PTRACE", "DAC_READ_SEARCH", "SYS_NICE")
KUBECONFIG = "/etc/kubernetes/admin.conf"

COREFILE = f"""\
.:53 {{
    kubernetes cluster.local {{
        kubeconfig {KUBECONFIG} kubernetes-admin@kubernetes
        ttl 30
    }}
    cache 30
}}
"""
"""As in most clusters, a response is cached for 30 s, even one that says that a name is unknown."""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "cgroupDriver": "cgroupfs",
    "failSwapOn": False,
    "clusterDNS": ["10.88.0.1"],
    "evictionHard": dict.fromkeys(("imagefs.available", "nodefs.available"), "0%"),
    "imageGCHighThresholdPercent": 100,
}


class Node:
    """The container of the node `name`, which has the address 10.88.0.NUMBER."""

    def __init__(self, namespace: str, number: int) -> None:
        self.number = number
        self.name = f"node{number}"
        self.address = f"10.88.0.{number}"
        self.container = f"{namespace}-{self.name}"

    def run(self, script: str, stdin: str = "") -> str:
        """Run shell commands as root, as an operator would, and return their output."""
        command = ["docker", "exec", "-i", f"--env=KUBECONFIG={KUBECONFIG}", self.container]
        done = subprocess.run(
            [*command, "bash", "-ec", script],
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def run_daemon(self, name: str, arguments: str) -> None:
        script = f"exec {name} {arguments} >/var/log/{name}.log 2>&1"
        output("docker", "exec", "--detach", self.container, "sh", "-c", script)

    def start(self, archive: Path) -> None:
        """Start the container, connect it to the bridge, and load the images."""
        output(
            *("docker", "run", "--detach", "--init", "--network=none", f"--hostname={self.name}"),
            *("--cgroupns=private", "--cgroup-parent=/", f"--name={self.container}"),
            *("--volume=/var", "--tmpfs=/run:exec", "--tmpfs=/tmp:exec"),
            f"--volume={Path(__file__).with_name('node.sh')}:/node.sh:ro",
            f"--volume={archive}:/images.tar:ro",
            *(f"--cap-add={name}" for name in CAPABILITIES),
            *("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined"),
            *(images.NODE, "/node.sh", str(self.number)),
        )
        pid = output("docker", "inspect", "--format={{.State.Pid}}", self.container)
        ip(f"link add {self.name} type veth peer name eth0 netns {pid}")
        ip(f"link set {self.name} master nodes up")
        ip(f"route add 10.244.{self.number}.0/24 via {self.address}")
        routes = [f"10.244.{n}.0/24 via 10.88.0.{n}" for n in (1, 2, 3) if n != self.number]
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")
        for route in (f"default via {BRIDGE}", *routes):
            self.run(f"ip route add {route}")
        self.run("ctr --connect-timeout 60s --namespace k8s.io images import /images.tar")

    def kubeadm(self, command: str, settings: Mapping[str, Any], *documents: Any) -> None:
        """Run `kubeadm init` or `join`, with these additions to its configuration."""
        registration = {
            "imagePullPolicy": "Never",
            "taints": [],
            "ignorePreflightErrors": ["all"],
        }
        own = {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": f"{command.title()}Configuration",
            "nodeRegistration": registration,
            **settings,
        }
        options = "--upload-certs" if command == "init" else ""
        script = f"cat >/tmp/kubeadm.yaml; kubeadm {command} --config /tmp/kubeadm.yaml {options}"
        self.run(script, yaml.safe_dump_all([own, *documents]))


def _volume(node: Node, path: str) -> Any:
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": Path(path).name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "50Gi"},
            "storageClassName": "local",
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }


def documented(page: str, test: str, words: str) -> Step:
    """The one command with these words among those that a page leaves to the file `test`."""
    found = steps(ROOT / "docs" / page, str(Path(test).relative_to(ROOT)))
    (step,) = (step for step in found if words in step.text)
    return step


def esker_as_etcd() -> Any:
    """The section `etcd` of kubeadm's settings, as documented."""
    (step,) = (step for step in steps(ROOT / "docs/kubernetes.md") if step.kind == "file")
    return yaml.safe_load(step.text)["etcd"]


def ip(arguments: str) -> None:
    output("ip", *arguments.split())


@contextmanager
def entered(namespace: str) -> Iterator[None]:
    """Move this thread, and the threads and processes that it starts, to a network namespace."""

    def enter(file: Any) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter {file.name}")

    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{namespace}") as inside:
        enter(inside)
        try:
            yield
        finally:
            enter(before)


class Kubeadm:
    """The cluster. `directory` has its kubeconfig, and is where `shell` runs."""

    def __init__(self, directory: Path) -> None:
        self._namespace = f"esker-test-{os.getpid()}"
        self.nodes = [Node(self._namespace, number) for number in (1, 2, 3)]
        self.directory = directory
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment = os.environ | {"KUBECONFIG": str(directory / "kubeconfig"), "PATH": path}

    @contextmanager
    def running(self, archive: Path, etcd: Mapping[str, Any]) -> Iterator[Self]:
        """Run `kubeadm init` for a `with` block. `etcd` is that section of kubeadm's settings."""
        with ExitStack() as stack:
            ip(f"netns add {self._namespace}")
            stack.callback(ip, f"netns delete {self._namespace}")
            stack.enter_context(entered(self._namespace))
            ip("link set lo up")
            ip("link add nodes up type bridge")
            ip(f"address add {BRIDGE}/24 dev nodes")
            ip(f"route add {SERVICES} via {self.nodes[0].address}")
            for node in self.nodes:
                stack.callback(output, "docker", "rm", "--force", "--volumes", node.container)
                node.start(archive)
            self._init(etcd)
            yield self

    def _init(self, etcd: Mapping[str, Any]) -> None:
        first = self.nodes[0]
        # Three control planes share a few cores here, and must not lose their leases for that.
        timeouts = {"leader-elect-lease-duration": "60s", "leader-elect-renew-deadline": "50s"}
        patient = {"extraArgs": [{"name": name, "value": text} for name, text in timeouts.items()]}
        cluster = {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "ClusterConfiguration",
            "kubernetesVersion": images.kubernetes_version(),
            "imageRepository": images.REPOSITORY,
            "controlPlaneEndpoint": ENDPOINT,
            "networking": {"serviceSubnet": SERVICES, "podSubnet": PODS},
            "controllerManager": patient,
            "scheduler": patient,
            "etcd": etcd,
        }
        init = {
            "bootstrapTokens": [{"token": TOKEN}],
            "certificateKey": CERTIFICATE_KEY,
            "skipPhases": ["addon"],
        }
        first.kubeadm("init", init, cluster, KUBELET)
        (self.directory / "kubeconfig").write_text(first.run(f"cat {KUBECONFIG}"))

    def join(self) -> None:
        """Add the other two nodes, and start kube-proxy and CoreDNS as plain processes."""
        first, *others = self.nodes
        token = {"apiServerEndpoint": ENDPOINT, "token": TOKEN, "unsafeSkipCAVerification": True}
        join = {
            "discovery": {"bootstrapToken": token},
            "controlPlane": {"certificateKey": CERTIFICATE_KEY},
        }
        # `kubeadm join` finds etcd by its mirror pod, which a busy kubelet may create minutes late.
        self.wait_output("kubectl -n kube-system get pods -l component=etcd -o name", "pod/etcd-")
        for node in others:
            node.kubeadm("join", join)
        for node in self.nodes:
            node.run_daemon(
                "kube-proxy",
                f"--kubeconfig={KUBECONFIG} --cluster-cidr={PODS} --oom-score-adj=0"
                " --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0"
                " --conntrack-tcp-timeout-close-wait=0",
            )
        first.run("cat >/etc/Corefile", COREFILE)
        first.run_daemon("coredns", "-conf /etc/Corefile")
        self.shell(f"kubectl wait --for=condition=Ready nodes --all --timeout={WAIT_SECONDS}s")

    def create_volumes(self, per_node: int) -> None:
        """Create local volumes in the default class. Unlike hostPath, they honor `fsGroup`."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        objects: list[Any] = [
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local", "annotations": default},
                "provisioner": "kubernetes.io/no-provisioner",
                "volumeBindingMode": "WaitForFirstConsumer",
            }
        ]
        for node in self.nodes:
            paths = [f"/var/volumes/{node.name}-{number}" for number in range(per_node)]
            node.run(f"mkdir -p {' '.join(paths)}")
            objects += [_volume(node, path) for path in paths]
        self.apply(*objects)

    def shell(self, script: str, stdin: str = "") -> str:
        """Run shell commands on the operator's machine, and return their output."""
        charts = self.directory / "cluster-configs"
        if not charts.exists():
            charts.symlink_to(ROOT / "cluster-configs")
        done = subprocess.run(
            ["bash", "-ec", f"set -o pipefail\n{script}"],
            cwd=self.directory,
            env=self.environment,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def get(self, what: str) -> Any:
        return json.loads(self.shell(f"kubectl get {what} --output=json"))

    def apply(self, *objects: Any) -> None:
        self.shell("kubectl apply --filename=-", yaml.safe_dump_all(objects))

    def wait_output(self, script: str, pattern: str) -> None:
        """Repeat commands until their output, or their error, matches a regular expression."""
        last = [""]

        def matches() -> bool:
            last[0] = self.shell(f"({script}) 2>&1 || true; sleep 1")
            return re.search(pattern, last[0]) is not None

        try:
            wait_until(f"`{script}` prints {pattern!r}", matches, WAIT_SECONDS)
        except AssertionError as error:
            error.add_note(last[0][-4000:])
            raise
