"""`esker.serve`: a member inside a program."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

import esker
from esker.client import rpcs
from esker.process.embedded import EmbeddedMember
from tests.cluster.harness import ROOT, free_port
from tests.package.programs import is_running, status_of
from tests.scripts import script
from tests.waiting import wait_until

Program = subprocess.Popen[str]


def serving(forks: bool) -> None:
    import os
    import signal
    import sys
    import time

    import esker

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with esker.serve(sys.argv[1]) as member, member.connect_blocking(retry_timeout=0) as kv:
        if forks:
            if not os.fork():
                member.close()
                os._exit(0)
            os.wait()
            if not os.fork():
                member.ready_blocking()
                kv.put("a", "")
                print(member.pid, flush=True)
                time.sleep(60)
        try:
            print(member.pid, flush=True)
            sys.stdin.read()
        except KeyboardInterrupt:
            time.sleep(0.5)  # A member that had got the signal too would be gone by now.
            kv.put("last", "words")


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """Starts a program that serves `tmp_path`, prints its member's pid, and waits for stdin."""
    started: list[Program] = []

    def start(*, forks: bool = False) -> Program:
        command = [sys.executable, "-c", script(serving, forks), str(tmp_path)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        started.append(subprocess.Popen(command, cwd=ROOT, text=True, process_group=0, **pipes))
        return started[-1]

    yield start
    for each in started:
        with each, suppress(ProcessLookupError):
            os.killpg(each.pid, signal.SIGKILL)


def member_of(program: Program) -> int:
    return int(program.stdout.readline())


def three(root: Path) -> list[EmbeddedMember]:
    peers = {name: f"127.0.0.1:{free_port()}" for name in "abc"}
    return [
        esker.serve(
            root / name,
            name=name,
            peers=peers,
            listen_client_urls=f"http://127.0.0.1:{free_port()}",
        )
        for name in peers
    ]


async def test_data_outlives_the_block(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "esker.serve")
    async with esker.serve(tmp_path) as member, member.connect() as kv:
        await member.ready()
        await kv.put("color", "red")
        pid, waiting = member.pid, asyncio.create_task(member.wait())
    await waiting
    assert not is_running(pid)
    assert "ready to serve client requests" in caplog.text
    assert caplog.messages[-1] == "stopped"
    with esker.serve(tmp_path) as member, member.connect_blocking() as kv:
        member.ready_blocking()
        assert kv.get("color").value == b"red"


@pytest.mark.parametrize("name", ["data", "a,b", "long" * 40], ids=["short", "comma", "long"])
def test_a_lone_member_is_private_and_small(tmp_path: Path, name: str) -> None:
    with esker.serve(tmp_path / name) as member, member.connect_blocking() as kv:
        kv.put("color", "red")
        with esker.connect_blocking(member.endpoint) as other:
            assert other.get("color")
        folder = tmp_path / name / "serve"
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        files = {os.path.realpath(each) for each in Path(f"/proc/{member.pid}/fd").iterdir()}
        tcp = [
            line
            for each in Path("/proc/net").glob("tcp*")
            for line in each.read_text().splitlines()
        ]
        assert not [line for line in tcp if any(f"[{line.split()[9]}]" in each for each in files)]
    assert not list(folder.iterdir())  # `shutil.copytree` would fail on a socket.
    assert sum(each.stat().st_size for each in tmp_path.rglob("*")) < 3 << 20


def test_two_directories_are_two_clusters(tmp_path: Path) -> None:
    with (
        esker.serve(tmp_path / "one") as one,
        esker.serve(tmp_path / "two") as two,
        one.connect_blocking() as first,
        two.connect_blocking() as second,
    ):
        first.put("color", "red")
        assert second.get("color") is None


@pytest.mark.parametrize("victim", ["member", "supervisor"])
async def test_a_crash_is_survived_while_the_loop_is_blocked(tmp_path: Path, victim: str) -> None:
    async with esker.serve(tmp_path) as member, member.connect() as kv:
        await kv.put("color", "red")
        old = member.pid
        os.kill(old if victim == "member" else int(status_of(old)[1]), signal.SIGKILL)
        wait_until("a new process", lambda: member.pid not in (0, old))
        async with member.connect() as later:
            assert (await later.get("color")).value == b"red"
        assert (await kv.get("color")).value == b"red"


async def test_a_failed_restart_raises_until_one_succeeds(tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{(port := free_port())}"
    async with esker.serve(tmp_path, listen_client_urls=url) as member:
        os.kill(pid := member.pid, signal.SIGKILL)
        wait_until("it is gone", lambda: member.pid != pid)
        with socket.create_server(("127.0.0.1", port)):
            for call in (member.wait, member.ready):
                with pytest.raises(esker.ServeError, match="already in use"):
                    await call()
        async with member.connect(retry_timeout=60) as kv:
            await kv.put("color", "red")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"no_such_flag": 1}, "unknown flag --no-such-flag"),
        ({"election_timeout": "soon"}, "'soon' is not an integer"),
        ({"log_outputs": "stdout"}, "does not take --log-outputs"),
        ({"name": "x", "peers": {"a": "127.0.0.1:1"}}, "'x' is not one of the peers: a"),
        ({"name": "a", "peers": {"a": "127.0.0.1"}}, "does not have the form scheme://host:port"),
    ],
)
def test_bad_arguments_raise(tmp_path: Path, arguments: dict, cause: str) -> None:
    with pytest.raises(esker.ServeError, match=cause):
        esker.serve(tmp_path, **arguments).start()


def test_a_directory_that_cannot_be_created_raises(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(esker.ServeError, match="Not a directory"):
        esker.serve(tmp_path / "file" / "data").start()


@pytest.mark.parametrize("kind", ["client", "peer"])
def test_a_port_in_use_raises_without_a_quorum(tmp_path: Path, kind: str) -> None:
    ports = {each: free_port() for each in ("client", "peer")}
    peers = {"a": f"127.0.0.1:{ports['peer']}", "b": f"127.0.0.1:{free_port()}"}
    url = f"http://127.0.0.1:{ports['client']}"
    with (
        socket.create_server(("127.0.0.1", ports[kind])),
        pytest.raises(esker.ServeError, match=f"{ports[kind]}: Address already in use"),
    ):
        esker.serve(tmp_path, name="a", peers=peers, listen_client_urls=url).start()


def test_a_lone_member_is_restored_from_a_snapshot(tmp_path: Path) -> None:
    def eskerctl(*arguments: str) -> None:
        subprocess.run([sys.executable, "-m", "esker.ctl", *arguments], cwd=ROOT, check=True)

    data, file = tmp_path / "data", str(tmp_path / "backup.db")
    with esker.serve(data) as member, member.connect_blocking() as kv:
        kv.put("color", "red")
        eskerctl(f"--endpoints={member.endpoint}", "snapshot", "save", file)
        kv.put("color", "green")
    shutil.rmtree(data / "member")
    url = f"http://127.0.0.1:{free_port()}"
    peer = f"--initial-cluster=default={url}", f"--initial-advertise-peer-urls={url}"
    eskerctl("snapshot", "restore", file, f"--data-dir={data}", *peer)
    with esker.serve(data) as member, member.connect_blocking() as kv:
        assert kv.get("color").value == b"red"


def test_the_member_outlives_the_thread_that_started_it(tmp_path: Path) -> None:
    member = esker.serve(tmp_path)
    thread = threading.Thread(target=member.start)
    thread.start()
    thread.join()
    with member.connect_blocking(retry_timeout=0) as kv:
        kv.put("color", "red")
    member.close()


def test_programs_share_a_member_until_the_last_one_ends(program: Callable[..., Program]) -> None:
    programs = [program() for _ in range(4)]
    (pid,) = set(map(member_of, programs))
    for each in programs[:2]:
        each.kill()
    programs[2].stdin.close()
    assert programs[2].wait(60) == 0
    assert is_running(pid)
    programs[3].terminate()
    assert programs[3].wait(60) == 0  # Its last write has succeeded at the first attempt.
    assert not is_running(pid)


def test_a_forked_child_uses_the_member_but_does_not_keep_it_alive(
    program: Callable[..., Program],
) -> None:
    parent = program(forks=True)
    pid = member_of(parent)
    assert member_of(parent) == pid
    supervisor = int(status_of(pid)[1])
    parent.kill()
    wait_until("both are gone", lambda: not is_running(pid) and not is_running(supervisor))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_to_the_group_leaves_time_to_shut_down(
    program: Callable[..., Program], number: signal.Signals
) -> None:
    started = program()
    pid = member_of(started)
    os.killpg(started.pid, number)
    assert started.wait(60) == 0
    assert not is_running(pid)


async def test_three_members(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "esker.serve")
    members = three(tmp_path)
    async with AsyncExitStack() as stack:
        clients = []
        for member in members:  # One at a time, as in an ordered rollout.
            await stack.enter_async_context(member)
            clients.append(await stack.enter_async_context(member.connect()))
        for member in members:
            await member.ready()
        await clients[0].put("color", "red")
        wait_until("all know each other", lambda: all(len(kv.endpoints) == 3 for kv in clients))
        assert members[0].endpoint in clients[1].endpoints

        states = [await kv.call(rpcs.STATUS) for kv in clients]
        leader = next(n for n, each in enumerate(states) if each.leader == each.header.member_id)
        os.kill(members[leader].pid, signal.SIGSTOP)
        try:
            kv = clients[leader].with_options(timeout=1, retry_timeout=60)
            assert (await kv.get("color")).value == b"red"
        finally:
            os.kill(members[leader].pid, signal.SIGCONT)

        shutil.rmtree(tmp_path / "a" / "member" / "wal")
        wait_until("a repairs itself", lambda: "asking the cluster to replace" in caplog.text)
        await members[0].ready()
        async with esker.connect(members[0].endpoint, retry_timeout=60) as kv:
            assert (await kv.get("color")).value == b"red"
    with pytest.raises(esker.ServeError, match=r"belongs to another cluster \(.*b at http"):
        esker.serve(tmp_path / "b").start()


async def test_leaving_hands_over_leadership(tmp_path: Path) -> None:
    members = three(tmp_path)
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, members))
        await asyncio.gather(*(member.ready() for member in members))
        kv = await stack.enter_async_context(members[0].connect())
        states = {each: await kv.at(each.endpoint).call(rpcs.STATUS) for each in members}
        leader = next(each for each, s in states.items() if s.leader == s.header.member_id)
        leader.close()
        after = [await kv.at(m.endpoint).call(rpcs.STATUS) for m in members if m is not leader]
        assert any(each.leader == each.header.member_id for each in after)
