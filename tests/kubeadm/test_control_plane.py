"""esker as the store of a kubeadm cluster, by the commands in docs/kubernetes.md."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster import eskerctl
from tests.cluster.etcd_programs import REFERENCE
from tests.docs.pages import pattern
from tests.kubeadm import images
from tests.kubeadm.cluster import Kubeadm, documented, esker_as_etcd
from tests.kubeadm.load import ConfigMaps

pytestmark = [pytest.mark.timeout(3600), pytest.mark.xdist_group("kubeadm")]


def command(words: str) -> str:
    return documented("kubernetes.md", __file__, words).text


def wait_members(kubeadm: Kubeadm, image: str) -> None:
    template = "{range .items[*]}{.spec.containers[0].image}={..ready} {end}"
    script = f"kubectl -n kube-system get pods -l component=etcd -o jsonpath='{template}'"
    kubeadm.wait_output(script, rf"^({image}=true ?){{3}}$")


def test_a_new_cluster(archive: Path, tmp_path: Path) -> None:
    with Kubeadm(tmp_path).running(archive, esker_as_etcd()) as kubeadm:
        with ConfigMaps("a new cluster: two nodes join", kubeadm):
            kubeadm.join()
            wait_members(kubeadm, images.ESKER_AS_ETCD)

        kubeadm.shell(command("snapshot save"))
        assert "database: ok" in eskerctl.ok("snapshot", "verify", f"{tmp_path}/snapshot.db", at="")
        kubeadm.shell(
            "kubectl -n kube-system exec etcd-node1 -- etcdutl snapshot status /tmp/snapshot.db"
        )

        with ConfigMaps("a new cluster: a member's directory is wiped", kubeadm):
            kubeadm.nodes[0].run("pkill -KILL -f ^etcd; rm -r /var/lib/etcd/member")
            kubeadm.wait_output("kubectl -n kube-system logs etcd-node1", "installed a snapshot")
            wait_members(kubeadm, images.ESKER_AS_ETCD)


@pytest.mark.skipif(not REFERENCE.etcd, reason="ETCD_BIN does not name etcd 3.7")
def test_a_running_cluster_switches_from_etcd(archive: Path, tmp_path: Path) -> None:
    etcd = {"local": {"imageTag": images.ETCD.rpartition(":")[2]}}
    with Kubeadm(tmp_path).running(archive, etcd) as kubeadm:
        kubeadm.join()
        wait_members(kubeadm, images.ETCD)
        # The tag was only needed because this cluster has no registry with kubeadm's default.
        settings = "kubectl -n kube-system get configmap kubeadm-config -o yaml"
        kubeadm.shell(f"{settings} | grep -v imageTag | kubectl replace -f -")

        with ConfigMaps("a switch from etcd 3.7", kubeadm):
            kubeadm.shell(command("kubeadm-config"))
            for node in kubeadm.nodes:
                node.run(command("manifests/etcd.yaml"))
            wait_members(kubeadm, images.ESKER_AS_ETCD)

        check = documented("kubernetes.md", __file__, "--version")
        assert pattern(check.output).fullmatch(kubeadm.shell(check.text))
        planned = kubeadm.nodes[0].run(
            "kubectl -n kube-system get configmap kubeadm-config"
            " -o jsonpath='{.data.ClusterConfiguration}' >/tmp/stored.yaml;"
            " kubeadm config images list --config /tmp/stored.yaml"
        )
        assert images.ESKER_AS_ETCD in planned.split()
        for node in kubeadm.nodes:
            node.run("test -d /var/lib/etcd/member.etcd")
