"""The life of a release, by the commands in docs/helm.md.

Each test begins and ends with three healthy members. All run twice: with Helm and without TLS, and
with TLS and a `helm` function that does what Argo CD would.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.cluster.s3 import client_environment, serving_minio
from tests.kubeadm.cluster import BRIDGE, Kubeadm, documented, esker_as_etcd
from tests.kubeadm.images import ESKER
from tests.kubeadm.load import Keys

pytestmark = [pytest.mark.timeout(3600), pytest.mark.xdist_group("kubeadm")]

VOLUMES_PER_NODE = 20
ALL_NODES = "--selector=kubernetes.io/hostname"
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

    def wait_backed_up(self, destination: str = "/var/lib/esker/backup") -> None:
        self.kubeadm.wait_output(f"{BACKUP} verify {destination}", "cluster: ok")

    def delete_old_history(self, destination: str = "/var/lib/esker/backup") -> None:
        """Follow the backup's advice after a restore."""
        verify = f"{BACKUP} verify {destination}"
        self.kubeadm.wait_output(verify, "backup delete")
        report = self.shell(f"{verify} 2>&1 || true")
        advice = report.split("`eskerctl backup ")[-1].partition("`")[0]
        self.kubeadm.wait_output(f"{BACKUP} {advice} --yes", "Deleted")

    def wait_fenced(self, *pods: str) -> None:
        for pod in pods:
            self.wait_log(pod, "ready to serve|describe configmap esker-fence")
            assert "ready to serve" not in self.shell(f"kubectl logs {pod}")

    def recover_alone(self, request: str) -> None:
        """Recover esker-1, and write to it. The other pods stay away until `uncordon`."""
        self.shell(f"kubectl cordon {ALL_NODES}; kubectl delete pod esker-0 esker-2")
        self.set(f"survivor={request}")
        self.kubeadm.wait_output("kubectl exec esker-1 -- eskerctl put history recovered", "^OK$")
        self.set("survivor=")

    def uncordon(self) -> None:
        self.shell(f"kubectl uncordon {ALL_NODES}")

    def uninstall(self) -> None:
        """Delete the release and its volumes."""
        if self.is_applied:
            render = "helm template esker cluster-configs/helm $(cat values)"
            self.kubeadm.shell(f"{render} | kubectl delete --filename=-")
        else:
            self.kubeadm.shell("helm uninstall esker")
        self.kubeadm.shell("kubectl delete pods,pvc --all")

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
    printed = release.follow("rollout status")
    assert release.is_applied or "Clients connect to http://esker.default.svc:2379" in printed
    release.follow("--set backup.enabled=true")
    yield release
    release.uninstall()
    kubeadm.shell("kubectl delete secrets --all")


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


def test_a_new_cluster_waits_until_it_may_create_the_fence(kubeadm: Kubeadm) -> None:
    """The quota has room for the spec and for kube-root-ca.crt."""
    kubectl = "kubectl --namespace limited"
    kubeadm.shell("kubectl create namespace limited")
    kubeadm.shell(f"{kubectl} create quota few --hard=configmaps=2")
    kubeadm.wait_output(f"{kubectl} get quota few", "1/2")
    values = f"replicas=1,image={ESKER}"
    kubeadm.shell(f"helm install esker cluster-configs/helm -n limited {INSTALL} --set {values}")
    kubeadm.wait_output(f"{kubectl} logs esker-0", "must write the ConfigMap esker-fence.*403")
    kubeadm.shell(f"{kubectl} delete quota few")
    kubeadm.wait_output(f"{kubectl} exec esker-0 -- eskerctl put color red", "^OK$")
    assert kubeadm.get("configmap esker-fence --namespace limited")["data"]["roster"] == "esker-0"
    kubeadm.shell("kubectl delete namespace limited")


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
        noted = f"kubectl exec esker-{wanted - 1} -- cat /tmp/voters.json"
        release.kubeadm.wait_output(noted, f'"count":{wanted},')
        count = wanted
    assert release.pods()["esker-0"] == first


def test_replicas_is_lowered_to_an_empty_pod(release: Release) -> None:
    """The other pods are down, so they are not removed. Without the fence, their claims count."""
    release.ctl("put history real")
    release.shell(f"kubectl cordon {ALL_NODES}; kubectl delete pod esker-1 esker-2")
    release.lose_volumes("esker-0")
    release.set("replicas=1")
    release.kubeadm.wait_output("kubectl get pod esker-1 2>&1 || true", "NotFound")
    release.uncordon()
    release.wait_log("esker-0", "has dropped members that may have it: esker-1, esker-2")
    variables = release.shell("kubectl exec esker-0 -- env").splitlines()
    assert "ESKER_ROSTER=esker-0,esker-1,esker-2" in variables
    assert any(line.startswith('ESKER_VOTERS={"count":3,') for line in variables)

    release.shell("kubectl delete configmap esker-fence; kubectl delete pod esker-0")
    release.wait_log("esker-0", "has dropped members that may have it: esker-1, esker-2")
    assert "ESKER_ROSTER" not in release.shell("kubectl exec esker-0 -- env")
    release.set("replicas=3")
    release.wait_members(3)
    assert release.ctl("get history --print-value-only") == "real"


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
    release.recover_alone("esker-1#2")
    nodes = {node.name: node for node in release.kubeadm.nodes}
    home = nodes[release.kubeadm.get("pod esker-1")["spec"]["nodeName"]]
    survivor = home.run("pgrep --uid 2379 --full 'bin/esker( |$)'")
    home.run(f"kill -STOP {survivor}")
    try:
        release.uncordon()
        release.wait_fenced("esker-0", "esker-2")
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
        release.follow("--set restore.to=latest", f"--set restore.to={moment}")
        release.wait_log("esker-0", "restoring a snapshot")
        restored = time.time()
        load.time(lambda: release.wait_members(3))
        assert release.ctl("get color --print-value-only") == "right"
        release.shell("kubectl delete pod esker-0 esker-1 esker-2")
        release.wait_members(3)
    assert "restoring" not in release.shell("kubectl logs esker-0")
    assert load.lists == 1

    release.delete_old_history()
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

    release.follow("--set restore.to=latest")
    release.wait_log("esker-0", f"--generation {spans[-1]['generation']}")
    release.set(f"restore.generation={spans[-1]['generation']}")
    release.kubeadm.wait_output("kubectl exec esker-0 -- eskerctl get color", "saved")
    release.wait_members(3)


def test_a_rollback_to_a_withdrawn_restore(release: Release) -> None:
    """The revision does not exist, so the operator gives up."""
    request = "restore.to=999999999999,restore.generation="
    release.set(request)
    release.wait_log("esker-0", r"(?s)to=999999999999.*cannot restore")
    release.set("restore.to=")
    release.wait_members(3)
    release.ctl("put color live")
    if release.is_applied:
        release.set(request)
    else:
        release.shell("helm rollback esker")
    release.wait_log("esker-0", "was withdrawn earlier")
    release.set("restore.to=")
    release.wait_members(3)
    assert release.ctl("get color --print-value-only") == "live"


def test_a_recovery_is_abandoned(release: Release) -> None:
    """The survivor's volume is lost before the others have rejoined."""
    release.ctl("put history old")
    release.recover_alone("esker-1#3")
    release.lose_volumes("esker-1")
    # Until the next upgrade, the pods have only the kubelet's copy of the fence.
    release.shell("kubectl delete rolebinding esker")
    release.uncordon()
    release.wait_fenced("esker-0", "esker-2")
    release.wait_log("esker-0", "403 Forbidden")

    release.set("survivor=esker-0")
    release.wait_log("esker-0", "is named as the survivor")
    if better := re.search(r"(\S+) has more recent data", release.shell("kubectl logs esker-0")):
        release.set(f"survivor={better[1]}")
    release.wait_log(better[1] if better else "esker-0", "kubectl delete configmap esker-fence")
    release.shell("kubectl delete configmap esker-fence")
    release.wait_members(3)
    assert release.ctl("get history --print-value-only") == "old"
    fence = release.kubeadm.get("configmap esker-fence")["data"]
    assert fence.keys() == {"recovery", "roster", "voters"}
    release.set("survivor=")


def test_a_cluster_is_rebuilt_from_s3(
    release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This must be the last test, because the backup stays in a bucket that is gone afterwards."""
    address, bucket = f"{BRIDGE}:9000", "s3://backups/esker"
    lines = (f"{name}={value}\n" for name, value in client_environment(address).items())
    (release.kubeadm.directory / "s3.env").write_text("".join(lines))
    with serving_minio(address, tmp_path, monkeypatch):
        release.follow("s3.env")
        release.wait_backed_up(bucket)
        release.ctl("put after the-snapshot")
        release.wait_backed_up(bucket)
        before = release.ctl("get '' --prefix")
        release.uninstall()
        release.shell("kubectl delete configmap esker-fence --ignore-not-found")

        release.follow(",restore.to=latest")
        release.wait_members(3)
        assert release.ctl("get '' --prefix") == before
        release.ctl("put after the-restore")
        release.delete_old_history(bucket)
        release.wait_backed_up(bucket)
        release.shell(f"{BACKUP} verify {bucket}")
