"""`eskerctl user`, `role` and `auth`, and other commands with credentials."""

from __future__ import annotations

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, ok, run

ROOT = ("--user", "root:rpw")


def protected(at: str) -> None:
    """Enable auth with root and alice, who can read and write the prefix a/."""
    ok("role", "add", "app", at=at)
    ok("role", "grant-permission", "app", "readwrite", "a/", "--prefix", at=at)
    ok("user", "add", "alice:secret", at=at)
    ok("user", "grant-role", "alice", "app", at=at)
    ok("user", "add", "root:rpw", at=at)
    assert ok("auth", "enable", at=at) == "Authentication Enabled\n"


def test_expired_tokens_are_replaced(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1, auth_token_ttl=1, bcrypt_cost=4).start()
    at = cluster[0].client_url
    protected(at)
    lease = ok("lease", "grant", "9", *ROOT, at=at).split()[1]
    with Background("lease", "keep-alive", lease, *ROOT, at=at) as kept:
        assert len(kept.wait_lines(3)) == 3
        assert kept.interrupt().err == ""


def test_a_watch_and_doctor_need_permission(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1, bcrypt_cost=4).start()
    at = cluster[0].client_url
    protected(at)
    assert "log in with --user" in run("get", "a/1", at=at).err
    assert "permission denied" in run("doctor", "--user=alice:secret", at=at).err
    done = run("watch", "b", "--user=alice:secret", at=at)
    assert done.code == 5
    assert "permission denied" in done.err
    with Background("watch", "a/", "--prefix", "--rev=1", "--user=alice:secret", at=at) as watch:
        ok("put", "a/2", "y", *ROOT, at=at)
        assert watch.wait_lines(3) == ["PUT", "a/2", "y"]
