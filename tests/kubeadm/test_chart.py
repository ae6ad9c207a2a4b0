"""The life of a release, by the commands in docs/helm.md.

Each test begins and ends with three healthy members. There are two releases, one after the other:
with Helm and without TLS, and with TLS and a `helm` function that does what Argo CD would. They
divide the scenarios between them, so that each is upgraded, recovered and restored.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.age_keys import new_key
from tests.cluster.backup.s3 import client_environment, serving_minio
from tests.kubeadm.cluster import BRIDGE, Kubeadm, documented, esker_as_etcd
from tests.kubeadm.load import Keys

pytestmark = [pytest.mark.timeout(3600), pytest.mark.xdist_group("kubeadm")]

VOLUMES_PER_NODE = 20
ALL_NODES = "--selector=kubernetes.io/hostname"
PODS = "esker-0", "esker-1", "esker-2"
BACKUP = "kubectl exec esker-backup-0 -- eskerctl backup"
DIRECTORY = "/var/lib/esker/backup"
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


def command(words: str) -> str:
    return documented("helm.md", __file__, words).text


class Release:
    """The release `esker`. `restored` is the Unix time at which the last restore ended."""

    def __init__(self, kubeadm: Kubeadm, *, is_applied: bool) -> None:
        self.kubeadm = kubeadm
        self.is_applied = is_applied
        self.restored = 0.0

    def shell(self, script: str, stdin: str = "") -> str:
        return self.kubeadm.shell(f"{APPLY if self.is_applied else HELM}\n{script}", stdin)

    def follow(self, words: str, instead: str = "") -> str:
        """Run the documented commands that have these words, or a variation of them."""
        return self.shell(command(words).replace(words, instead or words))

    def recover(self, options: str = "") -> str:
        return self.shell(f"{command('esker-1 -- esker recover')} {options}", "yes\n")

    def restore(self, query: str = "", destination: str = DIRECTORY) -> None:
        script = command("--snapshot").replace(DIRECTORY, destination)
        script, count = re.subn(r"\?to=[^']+", query, script)
        assert count == 1
        self.shell(script.replace("http:", "https:") if self.is_applied else script, "yes\n")
        self.restored = time.time()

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

    def wait_members(self, count: int = 3) -> None:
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

    def wait_backed_up(self, destination: str = DIRECTORY) -> None:
        self.kubeadm.wait_output(f"{BACKUP} verify {destination}", "cluster: ok")

    def delete_old_generations(self, destination: str = DIRECTORY) -> None:
        """Follow the backup's advice after a restore."""
        verify = f"{BACKUP} verify {destination}"
        self.kubeadm.wait_output(verify, "backup delete")
        report = self.shell(f"{verify} 2>&1 || true")
        advice = report.split("`eskerctl backup ")[-1].partition("`")[0]
        self.kubeadm.wait_output(f"{BACKUP} {advice} --yes", "Deleted")

    def make_leader(self, pod: str) -> None:
        """Only the leader is certain to have every write."""
        self.wait_dns()
        members = json.loads(self.ctl("member list -w json"))["members"]
        endpoints = ",".join(member["clientURLs"][0] for member in members)
        self.shell(
            f"kubectl exec esker-0 -- env ETCDCTL_ENDPOINTS={endpoints} eskerctl move-leader {pod}"
        )

    def delete_pods(self, *pods: str) -> None:
        self.shell(f"kubectl delete pod {' '.join(pods)}")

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
        self.shell(f"kubectl delete pvc --wait=false {claims}")
        self.delete_pods(*pods)

    def load(self, scenario: str) -> Keys:
        address = self.kubeadm.get("service esker")["spec"]["clusterIP"]
        if not self.is_applied:
            return Keys(f"helm: {scenario}", endpoints=f"{address}:2379")
        files = {part: str(self.kubeadm.directory / f"tls.{part}") for part in ("crt", "key")}
        tls = {"cert": files["crt"], "key": files["key"], "skip_verify": True}
        return Keys(f"apply, TLS: {scenario}", endpoints=f"{address}:2379", **tls)


@pytest.fixture(scope="class")
def installed(request: pytest.FixtureRequest, kubeadm: Kubeadm) -> Iterator[Release]:
    release = Release(kubeadm, is_applied=request.cls.is_applied)
    if release.is_applied:
        release.follow("openssl")
    printed = release.follow("rollout status")
    assert release.is_applied or "Clients connect to http://esker.default.svc:2379" in printed
    if release.is_applied:
        (kubeadm.directory / "backup.key").write_text(new_key())
        release.follow("backup.keySecretName")
    else:
        release.follow("backup.plain")
    yield release
    release.uninstall()
    kubeadm.shell("kubectl delete secrets --all")


@pytest.fixture
def release(installed: Release) -> Iterator[Release]:
    installed.wait_members()
    yield installed
    script = "kubectl logs -l app.kubernetes.io/instance=esker --prefix --tail=100 || true"
    logs = installed.shell(f"kubectl get pods -o wide; {script}")
    print(logs)  # pytest shows this only after a failure.
    assert "Traceback" not in logs


def test_history_max_deletes_old_releases(kubeadm: Kubeadm) -> None:
    """That is the advice of `eskerctl space` in docs/space.md."""
    upgrade = "helm upgrade --install empty ./empty"
    secrets = "secrets -l owner=helm,name=empty"
    kubeadm.shell("helm create empty && rm -r empty/templates")
    for _ in range(4):
        kubeadm.shell(upgrade)
    assert len(kubeadm.get(secrets)["items"]) == 4
    kubeadm.shell(f"{upgrade} --history-max 2")
    assert len(kubeadm.get(secrets)["items"]) == 2


class EitherRelease:
    """What differs between the two, and so runs twice."""

    def test_the_operator_needs_no_cluster_dns(self, release: Release) -> None:
        release.wait_dns()
        release.ctl("doctor")
        first = release.kubeadm.nodes[0]
        first.run("pkill -STOP coredns")
        try:
            assert release.ctl("put color red") == "OK"
            assert "nothing to recover" in release.recover()
            if release.is_applied:
                release.follow("port-forward")
        finally:
            first.run("pkill -CONT coredns")

    def test_tls_cannot_be_switched(self, release: Release) -> None:
        now, other = ("esker-tls", "") if release.is_applied else ("", "esker-tls")
        error = "Forbidden" if release.is_applied else "TLS cannot"
        with pytest.raises(AssertionError, match=error):
            release.set(f"tls.secretName={other}")
        release.set(f"tls.secretName={now}")
        release.wait_members()


class TestHelm(EitherRelease):
    is_applied = False

    def test_lost_pods_return_with_their_volumes(self, release: Release) -> None:
        release.make_leader("esker-1")
        with release.load("two pods named in --lost return") as load:
            release.shell(f"kubectl cordon {ALL_NODES}")
            try:
                release.delete_pods("esker-0", "esker-2")
                with pytest.raises(AssertionError, match="add --lost esker-0,esker-2"):
                    release.recover()
                assert "Yet to rejoin: esker-0, esker-2" in release.recover(
                    "--lost esker-0,esker-2"
                )
                release.ctl("put history recovered", "esker-1")
                load.wait_for_writes()
            finally:
                release.shell(f"kubectl uncordon {ALL_NODES}")
            load.time(release.wait_members)
        for pod in PODS:
            assert release.ctl("get history --print-value-only", pod) == "recovered"

    def test_pods_are_lost(self, release: Release) -> None:
        ids = release.member_ids()
        for scenario, pods in (("one pod", ["esker-1"]), ("all pods", PODS)):
            with release.load(f"{scenario} deleted") as load:
                release.delete_pods(*pods)
                load.time(release.wait_members)
        assert release.member_ids() == ids

    def test_a_volume_is_lost(self, release: Release) -> None:
        before = release.member_ids()
        with release.load("a volume lost") as load:
            release.lose_volumes("esker-1")
            load.time(release.wait_members)
        assert [name for name, _ in release.member_ids().items() - before.items()] == ["esker-1"]

    def test_an_upgrade(self, release: Release) -> None:
        before = release.pods()
        with release.load("a rolling upgrade") as load:
            release.follow("quota-backend-bytes")
            load.time(lambda: release.shell("kubectl rollout status statefulset/esker"))
            release.wait_members()
        assert not release.pods().items() & before.items()

    def test_a_restore_after_all_volumes_are_lost(self, release: Release) -> None:
        release.ctl("put color saved")
        release.wait_backed_up()
        spans = json.loads(release.shell(f"{BACKUP} list {DIRECTORY} -w json"))
        generation = spans[-1]["generation"]
        release.lose_volumes(*PODS)
        release.wait_members()
        release.ctl("put color new")
        release.kubeadm.wait_output(f"{BACKUP} list {DIRECTORY}", "gone backwards")

        with pytest.raises(AssertionError, match=f"--generation {generation}"):
            release.restore()
        with release.load("all volumes lost: the restore") as load:
            load.may_be_lost = lambda number: load.acknowledged[number] < release.restored
            load.time(lambda: release.restore(f"?generation={generation}"), release.wait_members)
        assert release.ctl("get color --print-value-only") == "saved"

    def test_a_cluster_is_rebuilt_from_s3(
        self, release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """This must be the last test, because the backup's bucket is gone afterwards."""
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

            release.follow("initial-cluster-state=existing")
            release.kubeadm.wait_output("kubectl get pods --no-headers", r"^(.* Running .*\s*){4}$")
            for pod in PODS:
                release.wait_log(pod, "esker recover --snapshot")
            release.restore(destination=bucket)
            release.wait_members()
            assert release.ctl("get '' --prefix") == before
            release.ctl("put after the-restore")
            release.delete_old_generations(bucket)
            release.wait_backed_up(bucket)
            release.shell(f"{BACKUP} verify {bucket}")


class TestApplyWithTls(EitherRelease):
    is_applied = True

    def test_scaling(self, release: Release) -> None:
        """The pods that return find the files with which they left."""
        first, count = release.pods()["esker-0"], 3
        for wanted in (1, 3, 5, 3):
            with release.load(f"scaling from {count} to {wanted}") as load:
                release.follow("replicas=5", f"replicas={wanted}")
                load.time(lambda wanted=wanted: release.wait_members(wanted))
            count = wanted
        assert release.pods()["esker-0"] == first

    def test_quorum_is_lost(self, release: Release) -> None:
        release.make_leader("esker-1")
        with release.load("two volumes lost, and `esker recover`") as load:
            release.lose_volumes("esker-0", "esker-2")
            for pod in ("esker-0", "esker-2"):
                release.wait_log(pod, "run `esker recover")
            load.time(release.recover, release.wait_members)

    def test_a_bad_restore_point_stops_nobody(self, release: Release) -> None:
        release.wait_backed_up()
        before = release.pods(), release.member_ids()
        with (
            release.load("a restore to a revision that does not exist") as load,
            pytest.raises(AssertionError, match=r"esker recover: https://\S+ .*999999999999"),
        ):
            release.restore("?to=999999999999")
        assert (load.failed, load.lists) == (0, 0)
        assert (release.pods(), release.member_ids()) == before

    def test_a_restore_to_a_time(self, release: Release) -> None:
        with release.load("a restore to a time") as load:
            release.ctl("put color right")
            release.wait_backed_up()
            time.sleep(3)  # A time resolves to the last change file before it.
            point = int(time.time())
            time.sleep(1)
            release.ctl("put color wrong")
            release.wait_backed_up()
            # The backup ships once a second.
            load.may_be_lost = lambda number: (
                point - 3 < load.acknowledged[number] < release.restored
            )
            query = f"?to={datetime.fromtimestamp(point, UTC):%Y-%m-%dT%H:%M:%SZ}"
            load.time(lambda: release.restore(query), release.wait_members)
        assert load.lists == 1
        assert release.ctl("get color --print-value-only") == "right"

        release.ctl("put color later")
        release.delete_pods(*PODS)
        release.wait_members()
        assert release.ctl("get color --print-value-only") == "later"
        release.delete_old_generations()
        release.wait_backed_up()
