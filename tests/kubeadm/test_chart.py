"""The life of a release, by the commands in docs/helm.md.

Each test begins and ends with three healthy members. All run twice: with Helm and without TLS, and
with TLS and a `helm` function that does what Argo CD would.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.kubeadm.cluster import Kubeadm, documented, esker_as_etcd
from tests.kubeadm.load import Keys

pytestmark = [pytest.mark.timeout(3600), pytest.mark.xdist_group("kubeadm")]

VOLUMES_PER_NODE = 20
BACKUP = "kubectl exec esker-backup-0 -- eskerctl backup"
# Five members must fit on three nodes.
INSTALL = "--set antiAffinity.required=false,resources.requests.cpu=100m"
HELM = f"""
helm() {{ if [ "$1" = install ]; then set -- "$@" {INSTALL}; fi; command helm "$@"; }}
"""
APPLY = f"""
helm() {{
    if [ "$1" = install ]; then echo {INSTALL} --set tls.secretName=esker-tls >values; fi
    values="$(cat values) $(echo "${{@:4}}" | sed s/--reuse-values//)"
    command helm template "$2" "$3" $values | kubectl apply --filename=- && echo "$values" >values
}}
"""


@pytest.fixture(scope="module")
def kubeadm(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubeadm]:
    with Kubeadm(tmp_path_factory.mktemp("chart")).running(archive, esker_as_etcd()) as cluster:
        cluster.join()
        cluster.create_volumes(VOLUMES_PER_NODE)
        restricted = "pod-security.kubernetes.io/enforce=restricted"
        cluster.shell(f"kubectl label namespace default {restricted}")
        yield cluster


class Release:
    """The release `esker`."""

    def __init__(self, kubeadm: Kubeadm, *, is_applied: bool) -> None:
        self.kubeadm = kubeadm
        self.is_applied = is_applied

    def shell(self, script: str) -> str:
        return self.kubeadm.shell(f"{APPLY if self.is_applied else HELM}\n{script}")

    def follow(self, words: str, instead: str = "") -> str:
        """Run the documented commands that have these words, or a variation of them."""
        return self.shell(
            documented("helm.md", __file__, words).text.replace(words, instead or words)
        )

    def set(self, values: str) -> None:
        self.shell(f"helm upgrade esker cluster-configs/helm --reuse-values --set '{values}'")

    def ctl(self, arguments: str, pod: str = "esker-0") -> str:
        return self.shell(f"kubectl exec {pod} -- eskerctl {arguments}")

    def member_ids(self) -> dict[str, int]:
        members = json.loads(self.ctl("member list -w json"))["members"]
        return {member["name"]: member["ID"] for member in members}

    def pods(self) -> dict[str, tuple[str, int]]:
        """Each member's pod and its number of restarts."""
        pods = self.kubeadm.get("pods -l app.kubernetes.io/name=esker")["items"]
        return {
            pod["metadata"]["name"]: (
                pod["metadata"]["uid"],
                pod["status"]["containerStatuses"][0]["restartCount"],
            )
            for pod in pods
        }

    def wait_members(self, count: int) -> None:
        """Wait until exactly so many pods exist, all of them ready and voting."""
        wait = self.kubeadm.wait_output
        voter = r"\w+, started, esker-\d, \S+, \S+, false\s*"
        wait("kubectl exec esker-0 -- eskerctl member list", rf"^({voter}){{{count}}}$")
        pods = "kubectl get pods -l app.kubernetes.io/name=esker --no-headers"
        wait(pods, rf"^(esker-\d +1/1 +Running .*\s*){{{count}}}$")

    def wait_log(self, pod: str, pattern: str) -> None:
        self.kubeadm.wait_output(f"kubectl logs {pod}", pattern)

    def wait_dns(self) -> None:
        """Unlike members, clients wait for DNS to forget a pod's old address, or its absence."""
        script = "kubectl exec esker-0 -- eskerctl endpoint health --cluster && echo all"
        self.kubeadm.wait_output(script, "all$")

    def wait_backed_up(self) -> None:
        self.kubeadm.wait_output(f"{BACKUP} verify /var/lib/esker/backup", "cluster: ok")

    def lose_volumes(self, *pods: str) -> None:
        claims = " ".join(f"data-{pod}" for pod in pods)
        self.shell(f"kubectl delete pvc --wait=false {claims}; kubectl delete pod {' '.join(pods)}")

    def load(self, scenario: str) -> Keys:
        address = self.kubeadm.get("service esker")["spec"]["clusterIP"]
        if not self.is_applied:
            return Keys(f"helm: {scenario}", endpoints=f"{address}:2379")
        files = {part: str(self.kubeadm.directory / f"tls.{part}") for part in ("crt", "key")}
        tls = {"cert": files["crt"], "key": files["key"], "skip_verify": True}
        return Keys(f"apply, TLS: {scenario}", endpoints=f"{address}:2379", **tls)


@pytest.fixture(scope="module", params=["helm", "apply"])
def installed(request: pytest.FixtureRequest, kubeadm: Kubeadm) -> Iterator[Release]:
    release = Release(kubeadm, is_applied=request.param == "apply")
    if release.is_applied:
        release.follow("openssl")
    printed = release.follow("helm install")
    assert release.is_applied or "Clients connect to http://esker.default.svc:2379" in printed
    release.follow("backup.enabled=true")
    yield release
    if not release.is_applied:
        kubeadm.shell("helm uninstall esker; kubectl delete pvc --all")


@pytest.fixture
def release(installed: Release) -> Iterator[Release]:
    installed.wait_members(3)
    yield installed
    script = "kubectl logs -l app.kubernetes.io/instance=esker --prefix --tail=40 || true"
    logs = installed.shell(f"kubectl get pods -o wide; {script}")
    print(logs)  # pytest shows this only after a failure.
    assert "Traceback" not in logs


def test_history_max_deletes_old_releases(kubeadm: Kubeadm) -> None:
    """That is the advice of `eskerctl space` in the README."""
    upgrade = "helm upgrade --install empty ./empty"
    secrets = "secrets -l owner=helm,name=empty"
    kubeadm.shell("helm create empty && rm -r empty/templates")
    for _ in range(4):
        kubeadm.shell(upgrade)
    assert len(kubeadm.get(secrets)["items"]) == 4
    kubeadm.shell(f"{upgrade} --history-max 2")
    assert len(kubeadm.get(secrets)["items"]) == 2


def test_the_operator_needs_no_cluster_dns(release: Release) -> None:
    release.wait_dns()
    release.ctl("doctor")
    first = release.kubeadm.nodes[0]
    first.run("pkill -STOP coredns")
    try:
        assert release.ctl("put color red") == "OK"
        if release.is_applied:
            release.follow("port-forward")
    finally:
        first.run("pkill -CONT coredns")


def test_tls_cannot_be_switched(release: Release) -> None:
    now, other = ("esker-tls", "") if release.is_applied else ("", "esker-tls")
    with pytest.raises(AssertionError, match="Forbidden" if release.is_applied else "TLS cannot"):
        release.set(f"tls.secretName={other}")
    release.set(f"tls.secretName={now}")
    release.wait_members(3)


def test_pods_are_lost(release: Release) -> None:
    ids = release.member_ids()
    for scenario, pods in (("one pod", "esker-1"), ("all pods", "esker-0 esker-1 esker-2")):
        with release.load(f"{scenario} deleted") as load:
            release.shell(f"kubectl delete pod {pods}")
            load.time(lambda: release.wait_members(3))
    assert release.member_ids() == ids


def test_a_volume_is_lost(release: Release) -> None:
    before = release.member_ids()
    with release.load("a volume lost") as load:
        release.lose_volumes("esker-1")
        load.time(lambda: release.wait_members(3))
    assert [name for name, number in release.member_ids().items() - before.items()] == ["esker-1"]


def test_an_upgrade(release: Release) -> None:
    before = release.pods()
    with release.load("a rolling upgrade") as load:
        release.follow("quota-backend-bytes")
        load.time(lambda: release.shell("kubectl rollout status statefulset/esker"))
        release.wait_members(3)
    assert not release.pods().items() & before.items()


def test_scaling(release: Release) -> None:
    """The pods that return find the files with which they left."""
    first, count = release.pods()["esker-0"], 3
    for wanted in (1, 3, 5, 3):
        with release.load(f"scaling from {count} to {wanted}") as load:
            release.follow("replicas=5", f"replicas={wanted}")
            load.time(lambda wanted=wanted: release.wait_members(wanted))
        count = wanted
    assert release.pods()["esker-0"] == first


def test_quorum_is_lost(release: Release) -> None:
    # Only the leader is certain to have every acknowledged write.
    release.wait_dns()
    members = json.loads(release.ctl("member list -w json"))["members"]
    endpoints = ",".join(member["clientURLs"][0] for member in members)
    release.shell(
        f"kubectl exec esker-0 -- env ETCDCTL_ENDPOINTS={endpoints} eskerctl move-leader esker-1"
    )
    with release.load("two volumes lost, and a survivor named") as load:
        release.lose_volumes("esker-0", "esker-2")
        release.wait_log("esker-2", "--set survivor=NAME")
        release.follow("survivor=esker-1")
        load.time(lambda: release.wait_members(3))
        release.shell("kubectl delete pod esker-0 esker-1 esker-2")
        release.wait_members(3)
    assert "forced" not in release.shell("kubectl logs esker-1")


def test_lost_pods_return_after_the_survivor_was_cleared(release: Release) -> None:
    """They have their volumes, and the survivor is silent."""
    wait, lost = release.kubeadm.wait_output, ("esker-0", "esker-2")
    nodes = {node.name: node for node in release.kubeadm.nodes}
    release.shell(f"kubectl cordon {' '.join(nodes)}; kubectl delete pod {' '.join(lost)}")
    release.set("survivor=esker-1#2")
    wait("kubectl exec esker-1 -- eskerctl put history recovered", "^OK$")
    release.set("survivor=")

    home = nodes[release.kubeadm.get("pod esker-1")["spec"]["nodeName"]]
    survivor = home.run("pgrep --uid 2379 --full 'bin/esker( |$)'")
    home.run(f"kill -STOP {survivor}")
    try:
        release.shell(f"kubectl uncordon {' '.join(nodes)}")
        for pod in lost:
            release.wait_log(pod, "ready to serve|delete configmap esker-fence")
            assert "ready to serve" not in release.shell(f"kubectl logs {pod}")
    finally:
        home.run(f"kill -CONT {survivor}")
    release.set("survivor=esker-1#2")
    release.wait_members(3)
    assert release.ctl("get history --print-value-only") == "recovered"


def test_a_restore_to_a_time(release: Release) -> None:
    with release.load("a restore to a time") as load:
        release.ctl("put color right")
        release.wait_backed_up()
        time.sleep(3)  # A time resolves to the last change file before it.
        point = time.time()
        time.sleep(1)
        release.ctl("put color wrong")
        release.wait_backed_up()
        # The backup ships once a second.
        load.may_be_lost = lambda number: point - 3 < load.acknowledged[number] < restored
        moment = datetime.fromtimestamp(point, UTC).isoformat()
        release.follow("restore.to=latest", f"restore.to={moment}")
        release.wait_log("esker-0", "restoring a snapshot")
        restored = time.time()
        load.time(lambda: release.wait_members(3))
        assert release.ctl("get color --print-value-only") == "right"
        release.shell("kubectl delete pod esker-0 esker-1 esker-2")
        release.wait_members(3)
    assert "restoring" not in release.shell("kubectl logs esker-0")
    assert load.lists == 1

    # The advice is to delete the history that was left behind.
    verify = f"{BACKUP} verify /var/lib/esker/backup"
    release.kubeadm.wait_output(verify, "backup delete")
    advice = (
        release.shell(f"{verify} 2>&1 || true").split("`eskerctl backup ")[-1].partition("`")[0]
    )
    release.kubeadm.wait_output(f"{BACKUP} {advice} --yes", "Deleted")
    release.set("restore.to=")
    release.wait_backed_up()


def test_a_restore_after_all_volumes_are_lost(release: Release) -> None:
    release.ctl("put color saved")
    release.wait_backed_up()
    spans = json.loads(release.shell(f"{BACKUP} list /var/lib/esker/backup -w json"))
    release.lose_volumes("esker-0", "esker-1", "esker-2")
    release.wait_members(3)
    release.ctl("put color new")
    release.kubeadm.wait_output(f"{BACKUP} list /var/lib/esker/backup", "gone backwards")

    release.follow("restore.to=latest")
    release.wait_log("esker-0", f"--generation {spans[-1]['generation']}")
    release.set(f"restore.generation={spans[-1]['generation']}")
    release.kubeadm.wait_output("kubectl exec esker-0 -- eskerctl get color", "saved")
    release.wait_members(3)
