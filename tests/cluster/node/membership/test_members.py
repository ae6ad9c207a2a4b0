"""Adding, promoting and removing members while the cluster keeps serving."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.json_client import ApiError
from tests.cluster.operating import add, change_member, move, newcomer
from tests.waiting import wait_until


def error_of(via: Member, path: str, body: dict[str, object]) -> tuple[int, int, str]:
    with pytest.raises(ApiError) as caught:
        via.client.call(path, body)
    return caught.value.status, caught.value.code, caught.value.message


def test_members_with_different_request_limits(tmp_path: Path) -> None:
    """A request that one member accepts is accepted by all others: when forwarded, when
    replicated, and when read from the log.
    """
    value = bytes(30 << 20)
    with Cluster(tmp_path) as cluster:
        cluster[0].flags["max-request-bytes"] = str(32 << 20)
        for member in cluster:
            member.flags["election-timeout"] = "10000"  # this makes the request timeout 25 s
        cluster.start()
        with closing(cluster[0].connect(60)) as client:
            for number in range(3):
                client.put(b"large", value + b"%d" % number)
        for member in cluster:
            member.kill()
        cluster.start()
        for member in cluster:
            found = member.client.get(b"large")
            assert found is not None and found.value == value + b"2"


@pytest.mark.gate
def test_a_learner_is_promoted_through_a_follower(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        follower, other = cluster.followers()
        follower.client.put(b"before", b"1")
        learner = newcomer(cluster, "n4", tmp_path)
        number = add(follower, learner, learner=True)
        promote = "cluster/member/promote"
        too_early = "etcdserver: can only promote a learner member which is in sync with leader"
        assert error_of(other, promote, {"ID": number}) == (400, 9, too_early)
        assert error_of(other, promote, {"ID": 7})[:2] == (404, 5)
        assert error_of(other, promote, {"ID": other.id})[2].endswith("promote a learner member")
        learner.start()
        try:
            wait_until("the learner serves", lambda: bool(learner.client.status()["isLearner"]))
            check_learner_rejects_most_rpcs(learner)
            change_member(other, promote, number)
            members = {int(each["ID"]): each for each in other.client.members()}
            assert not members[number].get("isLearner")
            wait_until("it is a voter", lambda: "isLearner" not in learner.client.status())
            assert learner.client.get(b"before") is not None
            learner.client.put(b"after", b"2")
            cluster.members.append(learner)
            cluster.wait_same_history()
            leader = cluster.wait_leader()
            metrics = leader.client.metrics()
            assert metrics["etcd_server_learner_promote_successes"] == 1
            assert sum(n for name, n in metrics.items() if "promote_failures{" in name) >= 3
        finally:
            learner.end()


def check_learner_rejects_most_rpcs(learner: Member) -> None:
    """A learner serves status, serializable ranges and snapshots, and rejects everything else."""
    rejected = (400, 9, "etcdserver: rpc not supported for learner")
    wait_until("it has caught up", lambda: learner.client.get(b"before", serializable=True))
    assert b"".join(learner.client.snapshot())
    learner.client.close()
    key: dict[str, object] = {"key": "YQ=="}
    requests: list[tuple[str, dict[str, object]]] = [
        ("kv/range", key),
        ("kv/put", key),
        ("kv/deleterange", key),
        ("kv/txn", {"success": [{"request_range": {**key, "serializable": True}}]}),
        ("kv/compaction", {"revision": 1}),
        ("lease/grant", {"TTL": 5}),
        ("lease/leases", {}),
        ("lease/timetolive", {"ID": 5}),
        ("cluster/member/list", {}),
        ("cluster/member/promote", {"ID": 5}),
        ("maintenance/alarm", {}),
        ("maintenance/hashkv", {}),
        ("maintenance/defragment", {}),
    ]
    for path, body in requests:
        assert error_of(learner, path, body) == rejected, path


def test_a_hundred_changes_back_to_back(tmp_path: Path) -> None:
    """A change only returns once Raft has applied it, so the next one is not rejected.

    The calls rotate through the members.
    """
    with Cluster(tmp_path) as cluster:
        cluster.start()
        stranger = Member("n9", tmp_path / "n9")
        for turn in range(50):
            via = cluster[turn % 3]
            number = add(via, stranger, learner=True)
            listed = [int(each["ID"]) for each in via.client.members()]
            assert number in listed
            via.client.call("cluster/member/remove", {"ID": number})

        def agreed() -> bool:
            tables = [member.client.members() for member in cluster]
            return len(tables[0]) == 3 and tables[0] == tables[1] == tables[2]

        wait_until("the first three members everywhere", agreed)


def test_a_removed_member_exits_and_can_rejoin_with_a_new_id(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        gone, via = cluster.followers()
        removed = gone.id
        change_member(via, "cluster/member/remove", removed)
        gone.wait_exit()
        assert "removed from the cluster" in gone.log()
        gone.start()
        assert gone.wait_exit() == 1
        # The removed member is rejected with its old data, but can rejoin empty under a new ID.
        gone.wipe()
        gone.flags["initial-cluster-state"] = "existing"
        body = {"peerURLs": [gone.peer_url]}
        added: list[int] = []

        def accepted() -> bool:
            response = via.client.call("cluster/member/add", body)
            added.append(int(response["member"]["ID"]))
            return True

        wait_until("a voter may be added", accepted)
        assert added[0] != removed
        gone.start()
        gone.wait_healthy()
        assert gone.id == added[0]
        cluster.wait_same_history()


def test_a_removal_that_would_lose_the_quorum_is_rejected(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        follower, down = cluster.followers()
        number = down.id
        down.kill()
        stranger = Member("n9", tmp_path / "n9")
        urls: dict[str, object] = {"peerURLs": [stranger.peer_url]}
        assert error_of(follower, "cluster/member/add", urls)[:2] == (503, 14)
        leader = cluster.wait_leader()
        for via, member in ((follower, leader), (leader, follower)):
            assert error_of(via, "cluster/member/remove", {"ID": member.id})[:2] == (503, 14)
        # Removing the member that is down does not break quorum.
        change_member(follower, "cluster/member/remove", number)
        follower.client.put(b"still", b"here")


def test_new_peer_urls_keep_the_learner_flag(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster:
        cluster.start()
        stranger = Member("n9", tmp_path / "n9")
        number = add(cluster[0], stranger, learner=True)
        urls = ["http://127.0.0.1:1"]
        response = cluster[0].client.call("cluster/member/update", {"ID": number, "peerURLs": urls})
        (learner,) = (each for each in response["members"] if int(each["ID"]) == number)
        assert learner["isLearner"]
        assert learner["peerURLs"] == urls


def is_removed(via: Member, number: int) -> bool:
    """Remove a member. A leader that removes itself may exit before it responds."""
    try:
        via.client.call("cluster/member/remove", {"ID": number})
    except ApiError as error:
        return error.status == 404
    return True


def test_a_returning_member_is_needed_by_members_that_it_does_not_know(tmp_path: Path) -> None:
    """Every peer it knew was replaced, and the new ones cannot elect a leader without it."""
    with Cluster(tmp_path, flags={"strict-reconfig-check": "false"}) as cluster:
        cluster.start()
        absent, *old = cluster.members
        # The entry that publishes the first name also sets the cluster's origin. A member with no
        # origin trusts no unknown peer. A clean shutdown persists the origin.
        wait_until(
            "a name is published",
            lambda: any(member.get("name") for member in absent.client.members()),
        )
        absent.stop()
        for name in ("n4", "n5"):
            member = newcomer(cluster, name, tmp_path)
            member.flags["strict-reconfig-check"] = "false"
            add(cluster.wait_leader(), member)
            cluster.members.append(member)
            member.start()
            member.wait_healthy()
        left, last = cluster.members[3:]
        for gone in old:
            wait_until(f"{gone.name} is removed", lambda n=gone.id: is_removed(left, n))
            gone.wait_exit()
        last.kill()
        absent.start()
        wait_until("they write together", lambda: bool(absent.client.put(b"still", b"here")))
        assert left.client.get(b"still") is not None


def test_a_member_with_a_new_url_is_found(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        moving, other = cluster.followers()
        move(moving, other)
        moving.wait_healthy()
        other.kill()
        moving.client.put(b"moved", b"1")


def test_a_returning_member_finds_members_that_have_moved(tmp_path: Path) -> None:
    """Its log has their old URLs. It receives their messages, and its replies must reach them."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        absent, *others = cluster.members
        absent.kill()
        cluster.wait_leader()
        moved = {member.name: f"http://127.0.0.1:{free_port()}" for member in others}
        for member in others:
            body = {"ID": member.id, "peerURLs": [moved[member.name]]}
            others[0].client.call("cluster/member/update", body)
        others[0].client.put(b"not moved yet", b"1")
        for member in others:
            member.kill()
            member.peer_url = moved[member.name]
        for member in others:
            member.start()
        others[0].wait_healthy()
        others[0].client.put(b"moved", b"2")
        absent.start()
        absent.wait_healthy()
        assert absent.client.get(b"moved") is not None
