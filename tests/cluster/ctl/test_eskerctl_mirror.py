"""`eskerctl make-mirror` and `check`."""

from __future__ import annotations

import pytest

from esker.client import connect_blocking, op
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, all_of, ok, run
from tests.cluster.harness import Member
from tests.waiting import wait_until


def pairs(member: Member, prefix: bytes) -> dict[bytes, bytes]:
    return {row.key[len(prefix) :]: row.value for row in member.client.prefix(prefix).kvs}


def test_a_mirror_is_complete_and_follows_changes(new_cluster: NewCluster) -> None:
    source, target = new_cluster(3).start(), new_cluster(1).start()
    client = source[1].client
    for number in range(50):
        client.put(b"app/%d" % number, b"old")
    client.put(b"other", b"x")

    def same() -> bool:
        return pairs(source[1], b"app/") == pairs(target[0], b"copy/")

    flags = ("--prefix=app/", "--dest-prefix=copy/", "--max-txn-ops=7")
    command = ("make-mirror", *flags, target[0].client_url)
    with Background(*command, at=all_of(source)) as mirror:
        wait_until("the first copy", same)
        client.put(b"app/1", b"new")
        client.delete(b"app/2")
        client.delete(b"app/3", b"app/4")
        wait_until("changes", same)

        source[0].kill()  # the source endpoint of the mirror
        target[0].kill()
        source.wait_leader()
        client.put(b"app/5", b"meanwhile")
        client.put(b"app/new", b"meanwhile")
        client.delete(b"app/6")
        target[0].start()
        target.wait_healthy()
        wait_until("the mirror has the changes", same)
        assert mirror.interrupt().code == 130
    assert target[0].client.get(b"other") is None
    assert len(list(target[0].client.everything())) == 38  # 11 keys begin with app/3


def test_the_first_transaction_arrives_whole(new_cluster: NewCluster) -> None:
    at = new_cluster(1).start()[0].endpoint
    with connect_blocking(at) as kv, kv.watch("b/", prefix=True) as events:
        kv.txn(then=[op.put("a/1", ""), op.put("a/2", "")])
        with Background("make-mirror", "--prefix=a/", "--dest-prefix=b/", "--rev=2", at, at=at):
            assert next(events).kv.mod_revision == next(events).kv.mod_revision


def test_a_mirror_copies_writes_that_only_just_fit(new_cluster: NewCluster) -> None:
    member = new_cluster(1, max_request_bytes=10_000).start()[0]
    for number in range(20):
        member.client.put(b"a/%02d" % number + bytes(400), b"v")
    member.client.put(b"a/" + bytes(6000), b"v")
    command = ("make-mirror", "--prefix=a/", "--dest-prefix=b/", member.endpoint)
    with Background(*command, at=member.endpoint) as mirror:
        wait_until("the copy", lambda: pairs(member, b"b/") == pairs(member, b"a/"))
        assert mirror.interrupt().code == 130


@pytest.mark.parametrize("existing", [[], [b"k"]])
def test_a_frozen_member_cannot_apply_a_write_late(
    new_cluster: NewCluster, existing: list[bytes]
) -> None:
    source, target = new_cluster(1).start()[0], new_cluster(3).start()
    leader, frozen = target.wait_leader(), target.followers()[0]
    for key in (b"first", *existing):
        source.client.put(b"a/" + key, b"0")
    command = ("make-mirror", "--command-timeout=1s", f"{frozen.endpoint},{leader.endpoint}")
    with Background(*command, at=source.endpoint):
        wait_until("the copy", lambda: pairs(frozen, b"a/") == pairs(source, b"a/"))
        source.client.delete(b"a/first")
        wait_until("the delete", lambda: b"first" not in pairs(frozen, b"a/"))
        with frozen.paused():
            source.client.put(b"a/k", b"1")
            source.client.delete(b"a/k")
            source.client.put(b"a/last", b"")
            wait_until("the changes", lambda: b"last" in pairs(leader, b"a/"))
        frozen.client.put(b"later", b"")  # By now it has read the request that was left with it.
        assert pairs(leader, b"a/") == pairs(source, b"a/")
        assert not any(row.lease for row in leader.client.prefix(b"a/").kvs)


def test_a_mirror_needs_only_the_permission_to_write(new_cluster: NewCluster) -> None:
    source, target = new_cluster(1).start()[0], new_cluster(1).start()[0]
    source.client.put(b"k", b"v")
    for command in (
        *("user add root:pw", "user add copier:pw", "role add copy", "user grant-role copier copy"),
        *("role grant-permission copy write k", "auth enable"),
    ):
        ok(*command.split(), at=target.endpoint)
    command = ("make-mirror", "--dest-user=copier:pw", target.endpoint)
    with Background(*command, at=source.endpoint) as mirror:
        read = ("get", "k", "--user=root:pw")
        wait_until("the copy", lambda: ok(*read, at=target.endpoint) == "k\nv\n")
        assert "tries without guards" in mirror.interrupt().err


def test_data_scale_deletes_its_keys(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    at = cluster[0].client_url
    done = run("check", "datascale", "--auto-compact", "--auto-defrag", at=at)
    assert (done.code, done.err) == (0, "")
    lines = done.out.splitlines()
    assert lines[0].startswith("Start data scale check for work load [10000 key-value pairs, ")
    assert lines[-1].startswith("PASS: Approximate system memory used : ")
    assert list(cluster[0].client.everything()) == []
    assert cluster[0].client.revision() == 10_002
