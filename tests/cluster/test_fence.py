"""The fence of a cluster spec in a ConfigMap, with a Kubernetes API that fails on demand.

`tests/kubeadm/test_chart.py` has the real API, with the chart's role.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml

from esker.node.config.load import load
from esker.node.membership.scaling import STEP_SECONDS
from esker.node.membership.spec import SpecSource, Voters
from esker.node.net import kubernetes
from esker.node.runtime.failpoint import EXIT_CODE
from tests.cluster.certificates import Authority
from tests.cluster.client import NO_RESPONSE, ApiError
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.operating import restore, save, says, wait_whole
from tests.cluster.storage_faults import write
from tests.cluster.test_cluster_spec import (
    Managed,
    kill_together,
    value_of,
    wait_recovered,
    wait_running,
)

pytestmark = pytest.mark.timeout(240)

FENCED = "configmap esker-fence"
OUTGROWN = "waiting for the larger cluster"
BEHIND = "lacks writes that the cluster has committed"
BELOW_FLOOR = "does not campaign: its log is below the floor"
MOVE_ACCOUNT = """
from esker.node.net import kubernetes
kubernetes.ACCOUNT = kubernetes.Path(__file__).parent
"""
"""A sitecustomize module."""


class Api(ThreadingHTTPServer):
    """Serves the file `spec` as the ConfigMap `esker`, and refuses `denied` methods and names."""

    def __init__(self, authority: Authority) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(*authority.issue("api"))
        self.spec = Path()
        self.fence: Any = None
        self.claims: list[dict[str, Any]] = []
        self.denied: set[str] = set()
        self.refused_writes = 0

    def fence_data(self) -> dict[str, str]:
        return (self.fence or {}).get("data", {})

    def wait_roster(self, names: str) -> None:
        wait_until(f"the roster is {names}", lambda: self.fence_data().get("roster") == names)

    def wait_voters(self, count: int) -> None:
        wait_until(
            f"the fence has {count} voters",
            lambda: json.loads(self.fence_data().get("voters", "{}")).get("count") == count,
        )

    def wait_progress(self, member: Member) -> None:
        applied = int(member.client.status()["raftAppliedIndex"])
        wait_until(
            f"the fence has entry {applied}",
            lambda: json.loads(self.fence_data()["voters"])["progress"][1] >= applied,
        )

    def finish_request(self, request, client_address) -> None:
        # The tests kill members in the middle of a request.
        with suppress(OSError), self.context.wrap_socket(request, server_side=True) as secure:
            super().finish_request(secure, client_address)


class Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        name = Path(urlsplit(self.path).path).name
        found = {
            "esker": {"data": yaml.safe_load(self.server.spec.read_text()) or {}},
            "esker-fence": self.server.fence,
            "endpointslices": {"items": []},
            "persistentvolumeclaims": {"items": self.server.claims},
        }[name]
        body = json.dumps(found).encode()
        self.send_response(
            403 if {self.command, name} & self.server.denied else 200 if found else 404
        )
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_PATCH(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.command in self.server.denied:
            self.server.refused_writes += 1
        else:
            self.server.fence = {"data": self.server.fence_data() | json.loads(body)["data"]}
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def api(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Api]:
    account = tmp_path_factory.mktemp("account")
    authority = Authority(account)
    (account / "ca.crt").symlink_to(authority.certificate)
    (account / "namespace").write_text("default")
    (account / "token").write_text("token")
    (account / "sitecustomize.py").write_text(MOVE_ACCOUNT)
    with Api(authority) as server:
        monkeypatch.setattr(kubernetes, "ACCOUNT", account)
        monkeypatch.setenv("PYTHONPATH", str(account), prepend=os.pathsep)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def managed(api: Api, new_cluster: NewCluster) -> Managed:
    return Managed(as_pods(api, new_cluster(3)), 3)


@pytest.fixture
def lost(managed: Managed) -> list[Member]:
    """The members without which n1 was recovered. All are down, and the request is cleared."""
    survivor, *others = managed.cluster
    kill_together(*others)
    managed.recover_alone(survivor)
    survivor.client.put(b"history", b"recovered")
    survivor.stop()
    managed.specify()
    return others


@pytest.fixture
def outgrown(api: Api, managed: Managed) -> Member:
    """n1, with a copy of its volume from when it was the only member. All three are down."""
    first = managed.cluster[0]
    managed.scale(1)
    api.wait_voters(1)
    first.client.put(b"history", b"copied")
    first.stop()
    volume = shutil.copytree(first.data_dir, first.directory / "volume")
    managed.cluster.start()
    managed.scale(3)
    first.client.put(b"history", b"real")
    api.wait_voters(3)
    kill_together(*managed.cluster)
    put_back(first, volume)
    voters_file(first).unlink()  # It is a new pod.
    return first


def as_pods(api: Api, cluster: Cluster) -> Cluster:
    """Configure the members as the chart does."""
    api.spec = cluster[0].directory.parent / "spec.yaml"
    for member in cluster:
        member.flags["cluster-spec"] = "configmap:esker"
        member.environment["ESKER_VOTERS_FILE"] = str(voters_file(member))
    return cluster


def bound_claims(*names: str) -> list[dict[str, Any]]:
    return [{"metadata": {"name": name}, "spec": {"volumeName": "volume"}} for name in names]


def voters_file(member: Member) -> Path:
    return member.directory / "voters.json"


def wait_noted(member: Member, count: int) -> None:
    wait_until(
        f"{member.name} has noted {count} voters",
        lambda: json.loads(voters_file(member).read_text())["count"] == count,
    )


def has_noted_progress(member: Member) -> bool:
    noted = json.loads(voters_file(member).read_text())["progress"][1]
    return noted >= int(member.client.status()["raftAppliedIndex"])


def note_progress(member: Member, *, term: int, index: int) -> None:
    noted = json.loads(voters_file(member).read_text())
    voters_file(member).write_text(json.dumps(noted | {"progress": [term, index]}))


def put_back(member: Member, volume: Path) -> None:
    member.wipe()
    volume.rename(member.data_dir)


def assert_fenced(*members: Member) -> None:
    for member in members:
        says(member, FENCED)
        assert member.connect().send("GET", "/readyz")[0] == 503


def test_lost_members_wait_for_a_silent_survivor(managed: Managed, lost: list[Member]) -> None:
    cluster = managed.cluster
    for member in lost:
        member.start()
    assert_fenced(*lost)
    cluster[0].start()
    assert [member.wait_exit() for member in lost] == [1, 1]
    managed.specify(survivor="n1")
    wait_whole(cluster.start())
    assert [value_of(member, b"history") for member in cluster] == [b"recovered"] * 3


def test_without_the_api_the_kubelet_s_copy_counts(api: Api, lost: list[Member]) -> None:
    api.denied = {"GET"}
    for member in lost:
        member.start(environment={"ESKER_FENCE": api.fence["data"]["recovery"]})
    assert_fenced(*lost)


def test_running_members_stop_once_they_have_seen_the_fence(api: Api, lost: list[Member]) -> None:
    """They have been behind a partition, which heals only in part, and for a moment."""
    api.denied = {"GET"}
    for member in lost:
        member.start()
    lost[0].wait_healthy()
    lost[1].kill()
    api.denied = {"endpointslices"}
    says(lost[0], "was recovered without this member")
    api.denied = {"GET"}
    assert_fenced(lost[0])


def test_a_recovery_is_abandoned_only_by_deleting_the_fence(
    api: Api, managed: Managed, lost: list[Member]
) -> None:
    """Each of these requests could be the result of `helm rollback`."""
    abandoned, survivor, _ = cluster = managed.cluster
    managed.specify(survivor=survivor.name)
    for member in lost:
        member.start()
    assert_fenced(survivor)
    api.fence = None
    says(survivor, "promoted a member")
    survivor.client.put(b"history", b"live")

    managed.specify(survivor=abandoned.name)
    kill_together(*lost)
    abandoned.start()
    assert_fenced(abandoned)
    managed.specify()
    managed.lose(abandoned)
    wait_whole(cluster.start())
    assert value_of(abandoned, b"history") == b"live"


def test_only_a_new_survivor_advises_deleting_the_fence(api: Api, managed: Managed) -> None:
    """A request that is on record writes no new fence, so the abandoned data could return."""
    abandoned, survivor, third = cluster = managed.cluster
    managed.recover_alone(survivor)
    abandoned.start()
    third.start()
    wait_whole(cluster)
    cluster.wait_same_history()
    kill_together(survivor, third)
    managed.recover_alone(abandoned)
    abandoned.stop()

    managed.specify(survivor="n2")
    survivor.start()
    advice = says(survivor, "waiting for the recovered members")
    assert "NAME#2" in advice and "kubectl delete" not in advice
    managed.specify(survivor="n2#2")
    says(survivor, "kubectl delete configmap esker-fence")
    api.fence = None
    survivor.wait_healthy()
    assert api.fence["data"]["recovery"].startswith("survivor: n2#2")


def test_a_former_survivor_is_kept_instead_of_an_unrelated_history(
    api: Api, managed: Managed
) -> None:
    """Follows the advice in the log, step by step."""
    old, *others = cluster = managed.cluster
    managed.recover_alone(old)
    old.client.put(b"history", b"old")
    old.stop()
    volume = old.data_dir.rename(old.directory / "volume")
    managed.specify()
    managed.lose(*cluster)
    cluster.wait_healthy()
    write(old, "")
    managed.restore()
    old.kill()
    put_back(old, volume)
    old.start()
    assert "as in n1#2" in says(old, "the spec names n1 as the survivor")
    managed.specify(survivor="n1#2")
    managed.lose(*others)
    says(old, "kubectl delete configmap esker-fence")
    api.fence = None
    wait_recovered(cluster, "survivor: n1#2")
    assert [value_of(member, b"history") for member in cluster] == [b"old"] * 3


def test_a_request_that_runs_again_fences_its_first_result(api: Api, managed: Managed) -> None:
    snapshot, (first, *others) = managed.restore(), managed.cluster
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    managed.specify([first], restore=snapshot)
    managed.lose(first)
    says(first, "has dropped members")
    api.fence = None
    first.wait_healthy()
    first.client.put(b"history", b"live")
    managed.specify([first, *others], restore=snapshot)
    for member in others:
        member.start()
    assert_fenced(*others)
    managed.lose(*others)
    wait_whole(managed.cluster)
    assert value_of(others[0], b"history") == b"live"


def test_a_new_cluster_passes_the_fence(managed: Managed, lost: list[Member]) -> None:
    """Volumes from before the recovery still do not."""
    volume = lost[0].data_dir.rename(lost[0].directory / "volume")
    managed.lose(*managed.cluster)
    managed.cluster.wait_healthy()
    lost[0].client.put(b"history", b"new")
    managed.restart()
    assert value_of(lost[1], b"history") == b"new"
    kill_together(*managed.cluster)
    put_back(lost[0], volume)
    lost[0].start()
    assert_fenced(lost[0])


def test_a_new_cluster_yields_to_a_majority_of_old_volumes(managed: Managed) -> None:
    """It may exist only because they were late. Both have the same IDs, but neither loses data."""
    first, *others = managed.cluster
    managed.start_over(*others)
    for member in others:
        member.start()
    says(first, "waiting for another cluster to stop")
    assert first.connect().send("GET", "/readyz")[0] == 503
    others[0].wait_healthy()
    assert value_of(others[0], b"history") == b"old"

    kill_together(*others)
    managed.recover_alone(first)
    assert value_of(first, b"history") == b"new"


@pytest.mark.parametrize("is_restored", [False, True], ids=["empty", "restored by hand"])
@pytest.mark.parametrize("denied", ["GET", "PATCH"])
def test_a_new_cluster_waits_until_the_roster_is_written(
    api: Api, managed: Managed, denied: str, is_restored: bool
) -> None:
    """Otherwise an empty n1 could later start over alone, and know nothing of n2 and n3."""
    snapshot = save(managed.cluster[0])
    kill_together(*managed.cluster)
    api.fence, api.denied = None, {denied}
    for member in managed.cluster:
        voters_file(member).unlink(missing_ok=True)
        member.wipe()
        if is_restored:
            restore(member, snapshot, *managed.cluster)
        member.start()
    state = "a cluster spec" if is_restored and denied == "GET" else "the Kubernetes API"
    for member in managed.cluster:
        says(member, f"waiting for {state}")
        assert member.connect().send("GET", "/readyz")[0] == 503
    api.denied = set()
    managed.cluster.wait_healthy()
    assert api.fence_data()["roster"] == "n1,n2,n3"


@pytest.mark.parametrize("denied", [set(), {"GET"}], ids=["API", "kubelet's copy"])
def test_an_empty_member_waits_for_those_that_the_spec_has_dropped(
    api: Api, managed: Managed, denied: set[str]
) -> None:
    first, *others = managed.cluster
    first.client.put(b"history", b"real")
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    api.denied = denied
    managed.specify([first])
    first.flags["initial-cluster"] = f"n1={first.peer_url}"
    first.wipe()
    first.start(environment={"ESKER_ROSTER": "n1,n2,n3"} if denied else {})
    says(first, "has dropped members that may have it: n2, n3")
    api.denied = set()
    managed.specify([first, *others])
    wait_whole(managed.cluster.start())
    assert value_of(first, b"history") == b"real"


@pytest.mark.parametrize("is_restored", [False, True], ids=["founding", "restoring"])
def test_without_a_roster_the_claims_count(api: Api, managed: Managed, is_restored: bool) -> None:
    """The fence was deleted, or left behind when the namespace moved."""
    first, *others = managed.cluster
    request = {"restore": save(first)} if is_restored else {}
    first.client.put(b"history", b"real")
    kill_together(first, *others)
    api.fence = None
    foreign = ["data-n-backup-0", "data-n4-0", "data-prod-n5", "n6"]
    api.claims = bound_claims("data-n1", "data-n2", "data-n3", *foreign)
    api.denied = {"persistentvolumeclaims"}
    managed.specify([first], **request)
    first.flags["initial-cluster"] = f"n1={first.peer_url}"
    managed.lose(first)
    says(first, "persistentvolumeclaims: 403")
    api.denied = set()
    says(first, "has dropped members that may have it: n2, n3.")
    assert api.fence is None
    managed.specify([first, *others])
    wait_whole(managed.cluster.start())
    assert value_of(first, b"history") == b"real"


def test_starting_over_takes_deleting_the_claims_and_the_fence(api: Api, managed: Managed) -> None:
    first, *others = managed.cluster
    api.claims = bound_claims("data-n1", "data-n2", "data-n3")
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    managed.specify([first])
    managed.lose(first)
    assert "PersistentVolumeClaims" in says(first, "has dropped members that may have it: n2, n3.")
    # A pod on a dead node holds up the deletion.
    api.claims[1]["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z"
    api.fence = None
    managed.lose(first)
    says(first, "has dropped members that may have it: n3.")
    api.claims.pop()
    first.wait_healthy()


async def test_an_unbound_claim_counts(api: Api, tmp_path: Path) -> None:
    """With local volumes, a claim is bound only once its pod is scheduled."""
    api.spec = tmp_path / "spec.yaml"
    api.spec.write_text("members: n1=http://127.0.0.1:2380")
    api.claims = [{"metadata": {"name": "data-n2"}, "spec": {"storageClassName": "local"}}]
    spec = SpecSource(load(["--name=n1", "--cluster-spec=configmap:esker"], {}))
    await spec.refresh()
    assert spec.roster == {"n2"}


def test_the_first_roster_keeps_the_pods_with_claims(api: Api, managed: Managed) -> None:
    """A directory that was restored by hand does not wait for them, but it may never lead."""
    first, *others = managed.cluster
    snapshot = save(first)
    kill_together(first, *others)
    api.fence, api.claims = None, bound_claims("data-n1", "data-n2", "data-n3")
    managed.specify([first])
    voters_file(first).unlink(missing_ok=True)
    first.wipe()
    restore(first, snapshot, first, *others)
    first.start()
    wait_until("there is a fence", api.fence_data)
    assert api.fence_data()["roster"] == "n1,n2,n3"


def test_the_claims_of_removed_members_hold_up_no_restore(api: Api, managed: Managed) -> None:
    first = managed.cluster[0]
    api.claims = bound_claims("data-n1", "data-n2", "data-n3")
    managed.scale(1)
    api.wait_roster("n1")
    managed.specify([first], restore=save(first))
    says(first, "restoring a snapshot")


def test_an_old_volume_does_not_repeat_a_restore_without_the_dropped_members(
    api: Api, managed: Managed
) -> None:
    first, *others = managed.cluster
    first.stop()
    volume = shutil.copytree(first.data_dir, first.directory / "volume")
    managed.cluster.start()
    snapshot = managed.restore()
    first.client.put(b"history", b"real")
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    put_back(first, volume)
    managed.specify([first], restore=snapshot)
    first.start()
    says(first, "has dropped members that may have it: n2, n3")
    managed.specify([first, *others], restore=snapshot)
    wait_whole(managed.cluster.start())
    assert value_of(first, b"history") == b"real"


def test_a_new_cluster_does_not_repeat_a_restore_without_the_dropped_members(
    api: Api, managed: Managed
) -> None:
    """All volumes were late. The cluster that started instead has the fence, but no requests."""
    snapshot, (first, *others) = managed.restore(), managed.cluster
    managed.specify()
    first.client.put(b"history", b"real")
    managed.cluster.wait_same_history()
    kill_together(first, *others)
    volumes = [member.data_dir.rename(member.directory / "volume") for member in others]
    managed.lose(first, *others)
    managed.cluster.wait_healthy()
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    for member, volume in zip(others, volumes, strict=True):
        put_back(member, volume)
    managed.specify([first], restore=snapshot)
    first.start()
    says(first, "has dropped members that may have it: n2, n3")
    managed.specify([first, *others], restore=snapshot)
    for member in others:
        member.start()
    for member in others:
        member.wait_healthy()
        assert value_of(member, b"history") == b"real"


def test_a_restore_goes_ahead_once_the_dropped_members_are_listed_again(
    api: Api, managed: Managed
) -> None:
    first, *others = managed.cluster
    first.client.put(b"history", b"saved")
    snapshot = save(first)
    first.client.put(b"history", b"later")
    api.wait_roster("n1,n2,n3")
    managed.specify([first], restore=snapshot)
    says(first, "has dropped members that may have it: n2, n3")
    managed.specify([first, *others], restore=snapshot)
    wait_recovered(managed.cluster, str(snapshot))
    assert value_of(first, b"history") == b"saved"


def test_the_roster_keeps_the_members_that_have_not_rejoined(api: Api, managed: Managed) -> None:
    first = managed.cluster[0]
    managed.recover_alone(first)
    del api.fence["data"]["roster"]
    api.wait_roster("n1,n2,n3")
    first.kill()
    managed.specify([first])
    managed.lose(first)
    says(first, "has dropped members that may have it: n2, n3")


def test_the_roster_follows_the_members(api: Api, managed: Managed) -> None:
    api.wait_roster("n1,n2,n3")
    api.denied = {"PATCH"}
    managed.scale(1)
    says(managed.cluster[0], "cannot write the roster")
    api.denied = set()
    api.wait_roster("n1")
    api.fence = None
    api.wait_roster("n1")


@pytest.mark.parametrize(
    ("listed", "denied"), [(1, set()), (3, {"GET"})], ids=["API", "kubelet's copy"]
)
def test_a_volume_from_before_a_scale_up_does_not_serve_alone(
    api: Api, managed: Managed, outgrown: Member, listed: int, denied: set[str]
) -> None:
    api.denied = denied
    managed.specify(managed.machines[:listed])
    outgrown.start(environment={"ESKER_VOTERS": api.fence_data()["voters"]} if denied else {})
    says(outgrown, OUTGROWN)
    assert outgrown.connect().send("GET", "/readyz")[0] == 503
    api.denied = set()
    managed.scale(3)
    assert value_of(outgrown, b"history") == b"real"


def test_a_volume_from_before_a_scale_up_stops_once_it_has_seen_the_fence(
    api: Api, outgrown: Member
) -> None:
    """By then its log is the longer one, and the API is gone again when it has restarted."""
    api.denied = {"GET"}
    outgrown.start()
    outgrown.wait_healthy()
    write(outgrown, "")
    api.denied = set()
    says(outgrown, "has grown without this member")
    api.denied = {"GET"}
    says(outgrown, OUTGROWN)
    api.wait_voters(3)


def test_old_volumes_elect_nobody_if_the_leader_that_they_heard_of_is_gone(
    api: Api, new_cluster: NewCluster
) -> None:
    cluster = as_pods(api, new_cluster(5, log_level="debug", election_timeout=3000))
    *copied, leader, follower, slow = cluster
    slow.flags["election-timeout"] = "50000"  # It goes on reporting a leader that has frozen.
    managed = Managed(cluster, 3)
    kill_together(*copied)
    volumes = [shutil.copytree(each.data_dir, each.directory / "volume") for each in copied]
    managed.scale(5)
    api.wait_voters(5)
    cluster.wait_leader().client.move_leader(leader.id)
    kill_together(*copied)
    leader.client.put(b"history", b"real")
    leader.pause()
    follower.pause()
    for member, volume in zip(copied, volumes, strict=True):
        put_back(member, volume)
        member.start()
    for member in copied:
        says(member, BELOW_FLOOR)
        assert "has grown without this member" not in member.log()
    leader.resume()
    follower.resume()
    wait_whole(cluster)
    assert [value_of(member, b"history") for member in cluster] == [b"real"] * 5


@pytest.mark.parametrize("is_recovered", [False, True], ids=["scale-up", "recovery too"])
def test_old_volumes_wait_on_nodes_that_are_cut_off_from_the_api(
    api: Api, new_cluster: NewCluster, is_recovered: bool
) -> None:
    """Those nodes reach only the other members, so their kubelets still have the first fence."""
    *copied, leader, _, _ = cluster = as_pods(api, new_cluster(5))
    managed = Managed(cluster, 3)
    api.wait_voters(3)
    kill_together(*copied)
    volumes = [shutil.copytree(each.data_dir, each.directory / "volume") for each in copied]
    for member in copied:
        member.environment["KUBERNETES_SERVICE_PORT"] = "1"
        member.environment["ESKER_VOTERS"] = api.fence_data()["voters"]
        member.flags["election-timeout"] = "50000"  # It takes the API to lead a scale-up.
    if is_recovered:
        managed.recover_alone(leader)
        managed.lose(*copied)
    wait_whole(cluster.start())
    cluster.wait_leader().client.move_leader(leader.id)
    managed.scale(5)
    leader.client.put(b"history", b"real")
    for member in copied:
        wait_noted(member, 5)
    kill_together(*cluster)
    for member, volume in zip(copied, volumes, strict=True):
        put_back(member, volume)
        member.start()
    for member in copied:
        says(member, "waiting for the recovered members" if is_recovered else OUTGROWN)
    if is_recovered:
        managed.lose(*copied)
    wait_whole(cluster.start())
    assert [value_of(member, b"history") for member in cluster] == [b"real"] * 5


@pytest.mark.parametrize("key", ["roster", "voters"])
def test_a_cluster_stops_growing_while_the_fence_cannot_be_written(
    api: Api, new_cluster: NewCluster, key: str
) -> None:
    """Otherwise n2 and n3 would be a quorum, and so would n1's old volume in a new pod."""
    managed = Managed(as_pods(api, new_cluster(3)), 1)
    first, *others = managed.machines
    api.wait_voters(1)
    if key == "voters":
        managed.specify(managed.machines)
        api.wait_roster("n1,n2,n3")
    api.denied = {"PATCH"}
    managed.specify(managed.machines)
    for member in others:
        member.start()
    says(first, f"cannot write the {key}")
    wait_until("the leader has tried several times", lambda: api.refused_writes >= 6, 60)
    members = first.client.call("cluster/member/list", {})["members"]
    assert [member["name"] for member in members if not member.get("isLearner")] == ["n1"]
    api.denied = set()
    wait_whole(managed.cluster)
    api.wait_voters(3)


@pytest.mark.parametrize("is_empty", [True, False], ids=["empty", "old"])
def test_a_pod_s_own_note_counts_even_if_its_kubelet_has_a_fence(
    api: Api, new_cluster: NewCluster, is_empty: bool
) -> None:
    """The kubelet has missed a second recovery and a scale-up."""
    managed = Managed(as_pods(api, new_cluster(3)), 1)
    first = managed.cluster[0]
    managed.recover_alone(first)
    first.stop()
    volume = shutil.copytree(first.data_dir, first.directory / "volume")
    cut_off = {"KUBERNETES_SERVICE_PORT": "1", "ESKER_FENCE": api.fence_data()["recovery"]}
    managed.specify(survivor="n1#2")
    wait_recovered(managed.cluster.start(), "survivor: n1#2")
    managed.scale(3)
    first.client.put(b"history", b"real")
    wait_noted(first, 3)
    kill_together(*managed.cluster)
    first.wipe()
    if not is_empty:
        volume.rename(first.data_dir)
    first.start(environment=cut_off)
    says(first, "waiting for the Kubernetes API" if is_empty else "from before the last recovery")
    managed.lose(first)
    managed.scale(3)
    assert value_of(first, b"history") == b"real"


def test_a_pod_without_the_api_rejoins_after_each_recovery(managed: Managed) -> None:
    survivor, other, cut_off = managed.cluster
    cut_off.environment["KUBERNETES_SERVICE_PORT"] = "1"
    for request in ("n1#1", "n1#2"):
        kill_together(*managed.cluster)
        managed.specify(survivor=request)
        survivor.start()
        survivor.wait_healthy()
        managed.lose(other, cut_off)
        wait_whole(managed.cluster)
        wait_until("it has noted that", lambda r=request: r in voters_file(cut_off).read_text())


def test_a_pod_without_the_api_joins_a_new_cluster_and_records_its_fence(
    api: Api, new_cluster: NewCluster
) -> None:
    """Its kubelet has never seen a recovery."""
    api.fence = {"data": {"recovery": "survivor: n1"}}
    *_, cut_off = cluster = as_pods(api, new_cluster(3))
    cut_off.environment["KUBERNETES_SERVICE_PORT"] = "1"
    wait_whole(Managed(cluster, 3).cluster)
    cut_off.stop()
    del cut_off.environment["KUBERNETES_SERVICE_PORT"]
    cut_off.start()
    cut_off.wait_healthy()


def test_a_pod_without_the_api_does_not_rejoin_the_lost_members(api: Api, managed: Managed) -> None:
    survivor = managed.cluster[0]
    managed.recover_alone(survivor)
    wait_noted(survivor, 1)
    survivor.kill()
    survivor.wipe()
    api.denied = {"GET"}
    for member in managed.cluster:
        member.start()
    assert_fenced(survivor)


def test_an_old_volume_waits_if_the_fence_is_as_old(api: Api, new_cluster: NewCluster) -> None:
    managed = Managed(as_pods(api, new_cluster(3)), 1)
    first = managed.cluster[0]
    api.wait_voters(1)
    first.stop()
    volume = shutil.copytree(first.data_dir, first.directory / "volume")
    old_fence = api.fence
    managed.scale(3)
    first.client.put(b"history", b"real")
    wait_noted(first, 3)
    api.wait_voters(3)
    kill_together(*managed.cluster)
    api.fence = old_fence
    put_back(first, volume)
    first.start()
    says(first, OUTGROWN)
    managed.scale(3)
    assert value_of(first, b"history") == b"real"


def test_an_only_voter_remembers_a_promotion_that_the_fence_has_missed(
    api: Api, new_cluster: NewCluster
) -> None:
    """Its volume is a copy from when n2 was a learner, and only n2 can tell it so."""
    managed = Managed(as_pods(api, new_cluster(2)), 1)
    first, second = managed.machines
    api.wait_voters(1)
    managed.specify(managed.machines)
    api.wait_roster("n1,n2")
    api.denied = {"PATCH"}
    second.start()
    says(first, "cannot write the voters")
    first.stop()
    volume, old_fence = shutil.copytree(first.data_dir, first.directory / "volume"), api.fence
    api.denied = set()
    managed.scale(2)
    first.client.put(b"history", b"real")
    managed.cluster.wait_same_history()
    api.wait_voters(2)
    first.kill()
    api.fence = old_fence
    put_back(first, volume)
    voters_file(first).unlink()
    first.start()
    says(first, OUTGROWN)

    kill_together(first, second)
    earlier = len(first.log())
    first.start()
    wait_until("it waits again", lambda: OUTGROWN in first.log()[earlier:])
    assert first.connect().send("GET", "/readyz")[0] == 503
    managed.specify(survivor=second.name)
    second.start()
    wait_recovered(managed.cluster, "survivor: n2")
    assert value_of(first, b"history") == b"real"


def test_a_volume_from_before_a_scale_up_can_be_the_survivor(
    managed: Managed, outgrown: Member
) -> None:
    managed.specify([outgrown])
    outgrown.start()
    assert "survivor=" in says(outgrown, OUTGROWN)
    managed.specify(survivor=outgrown.name)
    outgrown.wait_healthy()
    managed.specify(managed.machines, survivor=outgrown.name)
    wait_whole(managed.cluster.start())
    assert [value_of(member, b"history") for member in managed.cluster] == [b"copied"] * 3


def test_volumes_that_lack_one_promotion_need_a_survivor(api: Api, managed: Managed) -> None:
    managed.scale(2)
    first, _ = copied = list(managed.cluster)
    first.client.put(b"history", b"copied")
    managed.cluster.wait_same_history()
    kill_together(*copied)
    volumes = [shutil.copytree(each.data_dir, each.directory / "volume") for each in copied]
    managed.cluster.start()
    api.wait_voters(2)
    managed.scale(3)
    first.client.put(b"history", b"real")
    api.wait_voters(3)
    kill_together(*managed.cluster)
    for member, volume in zip(copied, volumes, strict=True):
        put_back(member, volume)
        member.flags["log-level"] = "debug"
        member.start()
    for member in copied:
        says(member, BELOW_FLOOR)
    assert "survivor=" in says(first, "cannot lead until it has caught up")
    managed.specify(survivor=first.name)
    says(first, "forced a new one-member cluster")
    wait_whole(managed.cluster.start())
    assert [value_of(member, b"history") for member in managed.cluster] == [b"copied"] * 3


def reset_after_writes(api: Api, managed: Managed, *copied: Member, writes: int = 1) -> None:
    """Kill all members, and give these their volumes from before `history` became `real`."""
    cluster = managed.cluster
    cluster[0].client.put(b"history", b"copied")
    cluster.wait_same_history()
    api.wait_voters(len(cluster.members))
    kill_together(*cluster)
    volumes = [shutil.copytree(each.data_dir, each.directory / "volume") for each in copied]
    cluster.start()
    for _ in range(writes):
        cluster[0].client.put(b"history", b"real")
    cluster.wait_same_history()
    api.wait_progress(cluster[0])
    wait_until("the pods have noted that too", lambda: all(map(has_noted_progress, copied)))
    kill_together(*cluster)
    for member, volume in zip(copied, volumes, strict=True):
        put_back(member, volume)
        member.flags["log-level"] = "debug"


def restart_below_floor(*members: Member) -> None:
    for member in members:
        member.kill()
    earlier = [len(member.log()) for member in members]
    for member in members:
        member.start()
    for member, skip in zip(members, earlier, strict=True):
        wait_until("it cannot lead", lambda m=member, n=skip: BELOW_FLOOR in m.log()[n:])


@pytest.mark.parametrize("witness", ["API", "kubelet's copy", "pod's note"])
def test_a_quorum_of_old_volumes_waits_for_the_current_one(
    api: Api, managed: Managed, witness: str
) -> None:
    """They are started twice, since their first start must not erase what gives them away."""
    *copied, _ = cluster = managed.cluster
    reset_after_writes(api, managed, *copied)
    api.denied = set() if witness == "API" else {"GET"}
    for member in copied:
        if witness != "pod's note":
            voters_file(member).unlink()
        if witness == "kubelet's copy":
            member.environment["ESKER_VOTERS"] = api.fence_data()["voters"]
    for _ in range(2):
        restart_below_floor(*copied)
    wait_whole(cluster.start())
    assert [value_of(member, b"history") for member in cluster] == [b"real"] * 3


def test_a_leader_that_fails_before_the_copies_catch_up_leaves_their_notes(
    api: Api, new_cluster: NewCluster
) -> None:
    managed = Managed(
        as_pods(api, new_cluster(3, snapshot_count=10, snapshot_catchup_entries=2)), 3
    )
    *copied, current = managed.cluster
    reset_after_writes(api, managed, *copied, writes=60)
    api.denied = {"GET"}
    restart_below_floor(*copied)
    current.start(failpoints="snapshot.before_copy=sleep(60000)")
    wait_until(
        "a leader", lambda: all(int(each.client.status().get("leader", 0)) for each in copied)
    )
    time.sleep(4 * STEP_SECONDS)
    current.kill()
    restart_below_floor(*copied)


def test_a_note_stays_if_a_crash_has_lost_the_commit_of_its_entry(managed: Managed) -> None:
    leader = managed.cluster.wait_leader()
    wait_noted(leader, 3)
    for member in managed.cluster.followers():
        member.pause()
    status = leader.client.status()
    with pytest.raises((*NO_RESPONSE, ApiError)):
        leader.connect(1).put(b"in the log", b"")
    kill_together(*managed.cluster)
    note_progress(leader, term=int(status["raftTerm"]), index=int(status["raftAppliedIndex"]) + 1)
    noted = voters_file(leader).read_text()
    leader.start()
    wait_running(leader)
    time.sleep(4 * STEP_SECONDS)
    assert json.loads(voters_file(leader).read_text()) == json.loads(noted)


def test_a_note_that_the_cluster_has_abandoned_does_not_block_a_failover(
    api: Api, managed: Managed
) -> None:
    """All volumes are rolled back, the fence is deleted, and only one pod is not replaced."""
    old_pod, *new_pods = cluster = managed.cluster
    reset_after_writes(api, managed, *cluster)
    note_progress(old_pod, term=100, index=1000)  # The copies' own elections do not get that far.
    api.fence = None
    for member in new_pods:
        voters_file(member).unlink()
    cluster.start()
    says(old_pod, "the cluster has gone on without writes that this pod has seen")
    wait_whole(cluster)
    cluster.wait_leader().kill()
    old_pod.wait_healthy()


@pytest.mark.parametrize("size", [1, 3])
def test_going_back_to_old_volumes_takes_a_survivor(
    api: Api, new_cluster: NewCluster, size: int
) -> None:
    managed = Managed(as_pods(api, new_cluster(size)), size)
    cluster = managed.cluster
    reset_after_writes(api, managed, *cluster)
    for member in cluster:
        member.start()
    for member in cluster:
        assert "survivor=" in says(member, BEHIND)
        says(member, BELOW_FLOOR if size > 1 else "waiting for more recent data")
    managed.specify(survivor="n1")
    wait_recovered(cluster, "survivor: n1")
    managed.specify()
    managed.restart()
    assert [value_of(member, b"history") for member in cluster] == [b"copied"] * size


def test_a_member_that_was_only_down_catches_up_without_a_warning(
    api: Api, managed: Managed
) -> None:
    first, _, late = managed.cluster
    late.stop()
    first.client.put(b"history", b"real")
    api.wait_progress(first)
    late.start()
    wait_whole(managed.cluster)
    assert BEHIND not in late.log()


def test_a_scale_down_that_the_fence_has_missed_holds_nobody_up(api: Api, managed: Managed) -> None:
    api.wait_voters(3)
    api.denied = {"PATCH"}
    managed.scale(1)
    managed.cluster[0].client.put(b"history", b"real")
    managed.restart()
    assert value_of(managed.cluster[0], b"history") == b"real"


def test_a_new_cluster_keeps_its_writes_if_the_old_one_serves_meanwhile(
    api: Api, managed: Managed
) -> None:
    """The operator gives up the old members too early. They return, and cannot reach it."""
    first, *others = managed.cluster
    api.wait_roster("n1,n2,n3")
    kill_together(first, *others)
    managed.specify([first])
    managed.lose(first)
    says(first, "kubectl delete configmap esker-fence")
    api.fence = None
    first.wait_healthy()
    first.client.put(b"history", b"new")
    first.pause()
    managed.specify([first, *others])
    for member in others:
        member.start()
    others[0].wait_healthy()
    others[0].client.put(b"history", b"old")
    first.resume()
    assert first.wait_exit() == 1
    assert value_of(others[0], b"history") == b"old"

    kill_together(*others)
    managed.specify(survivor=first.name)
    first.start()
    says(first, "forced a new one-member cluster")
    first.wait_healthy()
    assert value_of(first, b"history") == b"new"


def test_a_new_cluster_is_not_taken_for_a_recovered_one(api: Api, managed: Managed) -> None:
    first, *others = managed.cluster
    managed.restore()
    first.client.put(b"history", b"real")
    kill_together(first, *others)
    managed.specify([first])
    managed.lose(first)
    del api.fence["data"]["roster"]
    first.wait_healthy()
    first.allowed_exits.add(1)
    managed.specify([first, *others])
    for member in others:
        member.start()
    others[0].wait_healthy()
    assert value_of(others[0], b"history") == b"real"


@pytest.mark.parametrize("is_torn", [False, True], ids=["between two reads", "during a read"])
async def test_a_deleted_fence_holds_until_the_request_before_it_is_in_force(
    api: Api, tmp_path: Path, is_torn: bool
) -> None:
    api.spec = tmp_path / "spec.yaml"
    api.spec.write_text("members: a=http://a:1")
    source = SpecSource(load(["--cluster-spec=configmap:esker"], {}))
    await source.write_fence({"recovery": "earlier"})
    await source.update_roster({"a", "b"})
    await source.refresh()
    api.fence = None
    if is_torn:
        await source.refresh()
    api.spec.write_text("members: a=http://a:1\nsurvivor: a")
    await source.refresh()
    assert (source.fence, source.roster) == ("earlier", {"a", "b"})
    await source.refresh()
    assert source.spec and source.spec.recovery and not source.fence and not source.roster


async def test_the_voters_are_written_only_if_they_have_changed(api: Api, tmp_path: Path) -> None:
    api.spec = tmp_path / "spec.yaml"
    api.spec.write_text("members: a=http://a:1")
    api.fence = {"data": {"voters": "edited by hand"}}
    source = SpecSource(load(["--cluster-spec=configmap:esker"], {}))
    for count, index, written in [(3, 10, 10), (3, 20, 10), (5, 30, 30)]:
        await source.refresh()
        await source.update_voters(Voters(count, index, term=index))
        assert json.loads(api.fence_data()["voters"])["index"] == written


async def test_the_progress_is_written_at_intervals_and_with_each_change(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    api.spec = tmp_path / "spec.yaml"
    api.spec.write_text("members: a=http://a:1")
    source = SpecSource(load(["--cluster-spec=configmap:esker"], {}))
    for pause, count, index, since, progress in [
        (inf, 3, 10, 10, 10),
        (inf, 3, 20, 10, 10),
        (0.0, 3, 30, 10, 30),
        (inf, 5, 40, 40, 40),
    ]:
        monkeypatch.setattr("esker.node.membership.spec.PROGRESS_SECONDS", pause)
        await source.update_voters(Voters(count, index, progress=(1, index)))
        written = json.loads(api.fence_data()["voters"])
        assert (written["index"], written["progress"]) == (since, [1, progress])


@pytest.mark.parametrize("cause", ["restored by hand", "damaged"])
def test_a_lost_record(api: Api, managed: Managed, lost: list[Member], cause: str) -> None:
    survivor = managed.cluster[0]
    survivor.start()
    survivor.wait_healthy()
    snapshot = save(survivor)
    survivor.stop()
    if cause == "damaged":
        (survivor.data_dir / "member/RECOVERIES").write_text("damaged")
    else:
        survivor.wipe()
        restore(survivor, snapshot, survivor)
    survivor.start()
    advice = says(survivor, "kubectl delete configmap esker-fence")
    assert "first give an empty volume to each" in advice
    managed.lose(*lost)
    api.fence = None
    wait_whole(managed.cluster)
    assert value_of(lost[0], b"history") == b"recovered"


def test_one_member_of_three_is_restored_by_hand(api: Api, managed: Managed) -> None:
    first, *others = managed.cluster
    first.client.put(b"history", b"saved")
    snapshot = save(first)
    api.wait_voters(3)
    kill_together(first, *others)
    first.wipe()
    restore(first, snapshot, first)
    first.start()
    says(first, "kubectl delete configmap esker-fence")
    managed.lose(*others)
    api.fence = None
    wait_whole(managed.cluster)
    assert value_of(others[0], b"history") == b"saved"


@pytest.mark.parametrize("key", ["survivor", "restore"])
def test_the_fence_is_written_first(api: Api, managed: Managed, key: str) -> None:
    first, *others = cluster = managed.cluster
    request = first.name if key == "survivor" else str(save(first))
    kill_together(*cluster)
    api.fence, api.denied = None, {"PATCH"}
    managed.specify(**{key: request})
    for member in cluster:
        member.start(failpoints="recovery.before_record=exit")
    assert "403 Forbidden" in says(first, "must write the ConfigMap esker-fence")
    api.denied = set()
    assert first.wait_exit(60) == EXIT_CODE
    assert api.fence_data()["roster"] == "n1,n2,n3"
    managed.specify()
    assert_fenced(*others)
    managed.specify(**{key: request})
    first.start()
    if key == "survivor":
        assert_fenced(first)
        api.fence = None
    else:
        says(first, "was withdrawn earlier")
        managed.specify(restore=f"{request}#2")
    wait_recovered(cluster, request)


def test_a_failed_restore_fences_nobody(api: Api, managed: Managed) -> None:
    managed.specify(restore="missing.db")
    says(managed.cluster[0], "cannot restore")
    managed.specify()
    wait_whole(managed.cluster)
    assert "recovery" not in api.fence_data()
