"""`esker.testing`: members for the tests of other projects."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from esker.client import (
    Compacted,
    LoginRequired,
    Restored,
    Unavailable,
    connect,
    connect_blocking,
    op,
    rpcs,
)
from esker.client import messages as m
from esker.testing import Cluster, Member, StartFailed, free_port
from esker.testing.ports import PORTS
from esker.tool_error import ToolError
from tests.scripts import script
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as started:
        yield started


def call(member: Member, rpc: rpcs.Rpc[Any, Any], request: object = None) -> Any:
    with connect_blocking(member.endpoint) as kv:
        return kv.call(rpc, request)


def keys(member: Member) -> int:
    return call(member, rpcs.RANGE, op.get("", prefix=True)).count


def test_plugin_imports_neither_the_server_nor_the_members() -> None:
    """Every pytest run in the user's environment loads the plugin."""
    show = "import sys, esker.pytest_plugin; print(*(m for m in sys.modules if m[:5] == 'esker'))"
    done = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    assert sorted(done.stdout.split()) == ["esker", "esker.pytest_plugin", "esker.started"]


def test_clear_deletes_all_traces_of_a_test(cluster: Cluster) -> None:
    member = cluster[0]
    port = member.port
    lease = call(member, rpcs.LEASE_GRANT, m.LeaseGrantRequest(100)).ID
    call(member, rpcs.PUT, op.put("key", "", lease=lease))
    call(member, rpcs.ROLE_ADD, m.AuthRoleAddRequest("reader"))
    call(member, rpcs.USER_ADD, m.AuthUserAddRequest("anna", "secret"))
    member.kill()
    cluster.clear()
    assert (cluster[0].port, keys(member)) == (port, 0)
    assert call(member, rpcs.LEASE_LEASES).leases == []
    assert call(member, rpcs.USER_LIST).users == call(member, rpcs.ROLE_LIST).roles == []


def test_clear_starts_a_new_cluster_if_a_test_has_enabled_authentication(cluster: Cluster) -> None:
    member = cluster[0]
    call(member, rpcs.USER_ADD, m.AuthUserAddRequest("root", "secret"))
    call(member, rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("root", "root"))
    call(member, rpcs.AUTH_ENABLE)
    with pytest.raises(LoginRequired):
        call(member, rpcs.PUT, op.put("key", ""))
    cluster.clear()
    call(cluster[0], rpcs.PUT, op.put("key", ""))
    assert keys(cluster[0]) == 1


def test_expired_lease_deletes_its_keys(cluster: Cluster) -> None:
    cluster.clear()
    member = cluster[0]
    first, second = (call(member, rpcs.LEASE_GRANT, m.LeaseGrantRequest(100)).ID for _ in range(2))
    call(member, rpcs.PUT, op.put("key", "", lease=first))
    member.expire_leases(second)
    assert keys(member) == 1
    member.expire_leases()
    assert keys(member) == 0


def test_data_survives_a_restart(cluster: Cluster) -> None:
    cluster.clear()
    call(cluster[0], rpcs.PUT, op.put("key", ""))
    cluster[0].restart()
    assert keys(cluster[0]) == 1


def test_clear_restores_the_quota(cluster: Cluster) -> None:
    before = call(cluster[0], rpcs.QUOTA).quota
    call(cluster[0], rpcs.QUOTA, m.QuotaRequest(m.QuotaAction.SET, 2 << 20))
    cluster.clear()
    assert call(cluster[0], rpcs.QUOTA).quota == before


def test_member_has_stopped_when_pause_returns(cluster: Cluster) -> None:
    cluster.clear()
    process = cluster[0].process
    assert process is not None
    for _ in range(20):
        with cluster[0].paused():
            assert os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT)


def test_clear_starts_a_cluster_whose_members_were_all_killed_or_paused() -> None:
    with Cluster(3) as cluster:
        call(cluster[0], rpcs.PUT, op.put("key", ""))
        cluster[0].kill()
        cluster[1].kill()
        cluster[2].pause()
        cluster.clear()
        assert [keys(member) for member in cluster] == [0, 0, 0]


def test_others_elect_a_leader_when_theirs_is_paused(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(3) as cluster:
        old = cluster.leader()
        with old.paused(), monkeypatch.context() as patch:
            patch.setattr(
                old, "admin_client", lambda: pytest.fail("a paused member never responds")
            )
            assert cluster.leader() is not old
        cluster.clear()
        assert [keys(member) for member in cluster] == [0, 0, 0]


def test_compact_discards_the_history(cluster: Cluster) -> None:
    with connect_blocking(cluster.endpoints) as kv:
        old, new = (kv.put("key", value).revision for value in ("old", "new"))
        assert cluster[0].compact() == cluster.compact() == new
        with pytest.raises(Compacted):
            kv.get("key", revision=old)


async def test_restore_replaces_the_history(cluster: Cluster, tmp_path: Path) -> None:
    """The blocking calls work in an async test too."""
    member = cluster[0]
    async with connect(member.endpoint) as kv:
        saved = (await kv.put("key", "saved")).revision
        snapshot = member.snapshot()
        highest = (await kv.put("key", "lost")).revision
        (tmp_path / "cut.db").write_bytes(snapshot.read_bytes()[:-1])
        with pytest.raises(ToolError):
            member.restore(tmp_path / "cut.db")
        assert (await kv.get("key")).value == b"lost"
        for _ in range(2):
            member.restore(snapshot)
            assert (await kv.get("key")).value == b"saved"
            highest, before = (await kv.put("key", "lost")).revision, highest
            assert highest > before
        member.restore(snapshot, bump=False)
        assert (await kv.get("key")).mod_revision == saved
        assert (await kv.put("key", "again")).revision == saved + 1


async def test_a_cluster_is_restored_under_its_clients() -> None:
    async with Cluster(3) as cluster, connect(cluster.endpoints, retry_timeout=60) as kv:
        await kv.put("key", "saved")
        snapshot = await cluster[2].aio.snapshot()
        await kv.put("key", "lost")
        with pytest.raises(Restored):
            async with kv.watch("key") as watch:
                await cluster.aio.restore(snapshot)
                await anext(watch)
        for member in cluster:
            assert (await kv.at(member.endpoint).get("key")).value == b"saved"


async def test_an_isolated_member_serves_clients_but_hears_no_peers() -> None:
    async with Cluster(3) as cluster:
        old = await cluster.aio.leader()
        async with connect(old.endpoint, retry_timeout=60) as kv:
            await kv.put("key", "before")
            async with cluster.isolated(old):
                new = await cluster.aio.leader()
                assert new is not old
                await kv.at(new.endpoint).put("key", "after")
                assert (await kv.get("key", serializable=True)).value == b"before"
                with pytest.raises(Unavailable):
                    await kv.with_options(retry_timeout=0).get("key")
            assert (await kv.get("key")).value == b"after"
        with pytest.raises(ValueError, match="not a member"):
            cluster.isolated(0)


async def test_awaited_faults_leave_the_loop_running(cluster: Cluster) -> None:
    member = cluster[0]
    async with member.paused():
        expiring = asyncio.create_task(member.aio.expire_leases())
        await asyncio.sleep(0.1)  # A blocked loop would never get to resume the member.
        assert not expiring.done()
    await expiring
    restarting = asyncio.create_task(member.aio.restart())
    await asyncio.sleep(0.01)
    restarting.cancel()
    await asyncio.wait([restarting])
    call(member, rpcs.STATUS)  # A canceled fault is not left half done.


def test_member_that_cannot_start_shows_its_log() -> None:
    with pytest.raises(StartFailed, match="no-such-flag"), Cluster(no_such_flag=1):
        pass


def killed_test_run() -> None:
    import os
    import signal

    from esker.testing import Cluster

    cluster = Cluster(2)
    cluster.start()
    cluster[1].pause()
    print(*(member.port for member in cluster), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def test_members_end_when_the_tests_are_killed() -> None:
    """A paused member exits too: its process group is orphaned and receives SIGHUP."""
    command = [sys.executable, "-c", script(killed_test_run)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, timeout=60)
    ports = [int(port) for port in done.stdout.split()]
    assert len(ports) == 2
    for port in ports:
        wait_until(f"no process listens on {port}", lambda port=port: not listening(port))


def test_a_cluster_starts_again_if_a_port_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        ports = itertools.chain([taken.getsockname()[1]], iter(free_port, None))
        monkeypatch.setattr("esker.testing.member.free_port", ports.__next__)
        with pytest.warns(UserWarning, match="a port was taken"), Cluster() as cluster:
            assert keys(cluster[0]) == 0


def test_the_ports_of_the_compose_file_stay_free() -> None:
    compose = (Path(__file__).parents[2] / "docker-compose.yml").read_text()
    published = [int(port) for port in re.findall(r"_PORT:-127\.0\.0\.1:(\d+)", compose)]
    assert [port in PORTS for port in published] == [False] * 3


def test_another_test_run_skips_a_port_that_is_not_bound_yet() -> None:
    program = f"from esker.testing import ports; ports.PORTS = [{free_port()}]; ports.free_port()"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {"PYTEST_XDIST_WORKER_COUNT": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "OSError: no free port" in done.stderr


def listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
