"""`eskerctl lease`, `lock` and `elect`."""

from __future__ import annotations

import json
import time

import pytest

from tests.cluster.eskerctl import Background, all_of, ok, run
from tests.cluster.harness import Cluster, Member
from tests.waiting import wait_until


def test_a_lease_is_kept_alive_until_it_is_revoked(cluster: Cluster) -> None:
    at, client = all_of(cluster), cluster[0].client
    number = client.grant(3)
    client.put(b"k", b"v", number)
    lease = f"{number:016x}"
    with Background("lease", "keep-alive", lease, at=at) as kept:
        # Starting a process can take longer than the TTL.
        wait_until("it has taken over", lambda: client.keep_alive(number) == 3 and kept.lines != [])
        kept.wait_lines(3)
        cluster.wait_leader().kill()
        kept.wait_lines(7)
        assert set(kept.lines) == {f"lease {lease} keepalived with TTL(3)"}
        assert ok("get", "k", at=at) == "k\nv\n"
        ok("lease", "revoke", lease, at=at)
        done = kept.wait()
        assert (done.code, kept.lines[-1]) == (0, f"lease {lease} expired or revoked.")


def test_one_process_at_a_time_holds_a_lock(shared: Member) -> None:
    at = shared.client_url
    with Background("lock", "L", at=at) as first:
        key = first.wait_lines(1)[0]
        assert key.startswith("L/")
        assert ok("get", "L/", "--prefix", "--keys-only", at=at).split() == [key]
        with Background("lock", "L", "sh", "-c", "true", at=at) as mistaken:
            assert mistaken.wait().code == 1
        script = 'echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV"'
        with Background("lock", "L", "--", "sh", "-c", script, at=at) as second:
            wait_until("two claims", lambda: len(shared.client.prefix(b"L/").kvs) == 2)
            assert second.lines == []
            assert first.interrupt().code == 0
            done = second.wait()
            assert done.code == 0
            named, revision = done.out.split()
            assert named.startswith("L/")
            assert int(revision) > 2
    assert ok("get", "L/", "--prefix", at=at) == ""
    assert ok("lease", "list", at=at) == "found 0 leases\n"
    done = run("lock", "L", "--", "sh", "-c", "exit 7", at=at)
    assert (done.code, done.err) == (7, "Error: exit status 7\n")


def test_the_lock_of_a_dead_process_ends_with_its_lease(shared: Member) -> None:
    at = shared.client_url
    with Background("lock", "L", "--ttl=2", at=at) as holder:
        holder.wait_lines(1)
        time.sleep(3.0)  # longer than the lease, which must therefore have been renewed
        assert ok("get", "L/", "--prefix", "--count-only", at=at) == "1\n"
        holder.kill()
        with Background("lock", "L", "echo", "mine", at=at) as next_one:
            assert next_one.wait().out == "mine"


@pytest.mark.parametrize(
    "script", ["(sleep 600 &); sleep 600", "trap '' TERM; sleep 600; echo late"]
)
def test_a_lost_lock_stops_the_command_and_its_children(shared: Member, script: str) -> None:
    at = shared.client_url
    with Background(
        "lock", "L", "--", "sh", "-c", f"echo $ETCD_LOCK_KEY; {script}", at=at
    ) as holder:
        ok("del", holder.wait_lines(1)[0], at=at)
        done = holder.wait()  # This waits for every process that has the pipe.
        assert (done.code, done.err, len(holder.lines)) == (1, "Error: session expired\n", 1)


def test_a_signal_releases_the_lock_only_after_the_commands_children(shared: Member) -> None:
    worker = "trap 'sleep 1; echo finished; exit' TERM; echo started; while :; do sleep 0.1; done"
    at, command = shared.client_url, ("sh", "-c", 'sh -c "$0"; echo late', worker)
    with Background("lock", "L", "--", *command, at=at) as holder:
        holder.wait_lines(1)
        holder._process.terminate()
        ok("lock", "L", "true", at=at)
        assert holder.lines == ["started", "finished"]


def test_the_command_does_not_outlive_a_killed_holder(shared: Member) -> None:
    command = ("sh", "-c", "echo started; sleep 600; echo late")
    with Background("lock", "L", "--", *command, at=shared.client_url) as holder:
        holder.wait_lines(1)
        holder.kill()  # This waits for every process that has the pipe.
        assert holder.lines == ["started"]


def test_the_next_candidate_wins_after_the_leader_resigns(cluster: Cluster) -> None:
    at = all_of(cluster)
    with (
        Background("elect", "E", "one", at=at) as first,
        Background("elect", "-l", "E", at=at) as listener,
    ):
        assert first.wait_lines(2)[1] == "one"
        assert listener.wait_lines(2) == first.lines
        with Background("elect", "E", "two", at=at) as second:
            wait_until("two claims", lambda: len(cluster[1].client.prefix(b"E/").kvs) == 2)
            assert second.lines == []
            cluster[0].kill()  # all three processes used this member
            cluster.wait_leader()
            assert first.interrupt().code == 0
            assert second.wait_lines(2)[1] == "two"
            assert listener.wait_lines(4)[2:] == second.lines
            shown = ok("get", second.lines[0], "-w", "json", at=at)
            assert json.loads(shown)["kvs"][0]["value"] == "dHdv"
