"""Builds the images of a kubeadm cluster without a registry, from the programs on the PATH."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.cluster.etcd_programs import REFERENCE
from tests.cluster.harness import ROOT
from tests.docs.pages import steps
from tests.helm.chart import output

NODE = "esker-test-node"
ESKER = "registry.example.com/esker:0.5.0"
ESKER_AS_ETCD = "registry.example.com/esker/etcd:3.7.5-esker.0.5.0"
REPOSITORY = "kubeadm.test"
"""That of Kubernetes' own images."""
PAUSE, ETCD = f"{REPOSITORY}/pause:1", f"{REPOSITORY}/etcd:3.7.5"

_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
_PROGRAMS = (*_CONTROL_PLANE, "coredns", "kube-proxy", "kubeadm", "kubectl", "kubelet")


def kubernetes_version() -> str:
    return output("kubeadm", "version", "--output=short").partition("-")[0]


def build(scratch: Path) -> Path:
    """Build the node's image, and return an archive with the images that a node needs."""
    if missing := [name for name in (*_PROGRAMS, "helm", "ip") if not shutil.which(name)]:
        pytest.skip(f"{', '.join(missing)} not installed")
    if os.geteuid() != 0:
        pytest.skip("only root can create a network namespace")
    base = output(ROOT / "tests/docker/base.sh")
    if base.startswith("skipped: "):
        pytest.skip(base.removeprefix("skipped: "))

    def docker_build(context: Path, tags: Iterable[str], *options: str) -> None:
        names = [f"--tag={tag}" for tag in tags]
        settings = "--network=host", f"--build-arg=BASE_IMAGE={base}"
        output("docker", "build", *settings, *names, *options, context)

    context = scratch / "context"
    context.mkdir()
    for program in (*map(shutil.which, _PROGRAMS), *filter(None, REFERENCE)):
        shutil.copy(program, context)
    control_plane = [f"{REPOSITORY}/{name}:{kubernetes_version()}" for name in _CONTROL_PLANE]
    targets = {"pause": [PAUSE], "control-plane": control_plane}
    if REFERENCE.etcd:
        targets["etcd"] = [ETCD]
    dockerfile = Path(__file__).with_name("node.Dockerfile")
    for target, tags in (targets | {"node": [NODE]}).items():
        docker_build(context, tags, f"--file={dockerfile}", f"--target={target}")
    shutil.rmtree(context)
    docker_build(ROOT, [ESKER])
    (documented,) = steps(ROOT / "docs/kubernetes.md", "tests/kubeadm/images.py")
    docker_build(ROOT, [], *shlex.split(documented.text)[2:-1])
    archive = scratch / "images.tar"
    tags = [ESKER, ESKER_AS_ETCD, *(tag for each in targets.values() for tag in each)]
    output("docker", "save", f"--output={archive}", *tags)
    return archive
