"""An embedded member over the life of an application: deploys, growth, downtime and a full disk."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import esker
from esker.client import LockBusy, messages, rpcs
from tests.cluster.harness import ROOT, free_port
from tests.docs.pages import steps
from tests.waiting import wait_until

SECRET, NEWER = "s" * 32, "n" * 32


def eskerctl(*arguments: str, cwd: Path = ROOT, **variables: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "esker.ctl", *arguments]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )


def run_recover(line: str, *, check: bool = True) -> int:
    command = [sys.executable, "-m", "esker.node", *shlex.split(line)[1:], "--yes"]
    return subprocess.run(command, check=check, timeout=120).returncode


def new_peers(names: str = "abc") -> dict[str, str]:
    return {name: f"127.0.0.1:{free_port()}" for name in names}


def voters(kv) -> list[str]:
    return sorted(each.name for each in kv.call(rpcs.MEMBER_LIST).members if not each.isLearner)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"name": "a", "peers": {"a": "192.0.2.1:2380"}}, "anyone who reaches http://192.0.2.1"),
        ({"name": "a", "peers": {"a": "a.invalid:2380"}}, "anyone who reaches http://0.0.0.0"),
        ({"listen_client_urls": "http://0.0.0.0:2379"}, "anyone who reaches"),
        ({"secret": "hunter2"}, "has 7 characters"),
        ({"secret": ""}, "has 0 characters"),
    ],
)
def test_an_open_port_or_a_short_secret_is_refused(tmp_path, arguments, cause) -> None:
    with pytest.raises(esker.ServeError, match=cause):
        esker.serve(tmp_path, **arguments)


def test_a_secret_closes_the_ports_and_changes_one_replica_at_a_time(tmp_path) -> None:
    peers, ports = new_peers(), new_peers()

    def start(name, secret):
        options = {"peers": peers, "listen_client_urls": f"http://{ports[name]}", "secret": secret}
        return stack.enter_context(esker.serve(tmp_path / name, name=name, **options))

    with ExitStack() as stack:
        members = {name: start(name, SECRET) for name in peers}
        members["a"].ready_blocking(60)
        for options in ({}, {"secret": NEWER}, {"tls": True, "skip_verify": True}):
            with pytest.raises(esker.client.Unreachable):
                esker.connect_blocking(ports["a"], retry_timeout=0, **options).get("key")
        for secret in ([NEWER, SECRET], NEWER):
            for name, old in members.items():
                old.close()
                members[name] = start(name, secret)
                members[name].ready_blocking(60)
        assert SECRET not in (command := Path(f"/proc/{members['a'].pid}/cmdline").read_text())
        assert NEWER not in command
        health = "endpoint", "health", "--cluster", f"--endpoints={ports['b']}"
        assert eskerctl(*health, ESKER_SECRET=NEWER).stdout.count("is healthy") == 3
        assert eskerctl(*health, "--command-timeout=1s", ESKER_SECRET=SECRET).returncode


def test_tools_reach_it_by_its_directory(tmp_path) -> None:
    with esker.serve(tmp_path / "kv"):
        saved = eskerctl("--endpoints=./kv", "snapshot", "save", "backup.db", cwd=tmp_path)
        assert saved.returncode == 0, saved.stderr
    assert "no program serves" in eskerctl("--endpoints=./kv", "get", "a", cwd=tmp_path).stderr


def test_it_starts_under_a_server_that_embeds_python_and_beside_a_backport(tmp_path) -> None:
    (tmp_path / "dataclasses.py").write_text("raise ImportError('a backport')")
    code = (
        "import sys; sys.executable = '/bin/false'; import dataclasses, esker;"
        f"esker.serve({str(tmp_path / 'kv')!r}).start().close()"
    )
    setting = f"import os; os.environ['PYTHONPATH'] = {str(tmp_path)!r};"
    subprocess.run([sys.executable, "-c", setting + code], cwd=ROOT, check=True, timeout=60)


def test_a_frozen_program_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(esker.ServeError, match="frozen"):
        esker.serve(tmp_path)


@pytest.mark.parametrize("is_killed", [False, True])
def test_leases_age_while_it_is_stopped(tmp_path, is_killed) -> None:
    with esker.serve(tmp_path) as member, member.connect_blocking() as kv:
        for name, ttl in (("short", 3), ("long", 600)):
            lease = kv.call(rpcs.LEASE_GRANT, messages.LeaseGrantRequest(ttl))
            kv.put(f"{name}/{lease.ID:x}", "", lease=lease.ID)
        if is_killed:
            os.kill(member.pid, signal.SIGKILL)
    time.sleep(4)
    with esker.serve(tmp_path) as member, member.connect_blocking() as kv:
        with kv.lock("short", wait=0), pytest.raises(LockBusy), kv.lock("long", wait=0):
            pytest.fail("its lease has time left")
        assert kv.call(rpcs.LEASE_TIME_TO_LIVE, messages.LeaseTimeToLiveRequest(lease.ID)).TTL < 598


def test_one_replica_grows_to_three(tmp_path) -> None:
    peers = new_peers()
    with ExitStack() as stack:
        lone = stack.enter_context(esker.serve(tmp_path / "a"))
        kv = stack.enter_context(lone.connect_blocking(retry_timeout=60))
        kv.put("color", "red")
        members = [
            stack.enter_context(esker.serve(tmp_path / n, name=n, peers=peers, secret=SECRET))
            for n in "bac"
        ]
        lone.close()
        wait_until("three voters", lambda: voters(kv) == list(peers))
        for command in (("endpoint", "health"), ("endpoint", "status"), ("defrag",)):
            done = eskerctl(f"--endpoints={tmp_path / 'b'}", *command, "--cluster")
            assert (done.returncode, len(set(done.stdout.splitlines()))) == (0, 3), done.stderr
        members[1].close()
        assert members[0].connect_blocking(retry_timeout=60).get("color").value == b"red"
        health = eskerctl(f"--endpoints={tmp_path / 'b'}", "endpoint", "health", "--cluster")
        assert (health.returncode, health.stdout.count("is healthy")) == (1, 2)
        doctor = eskerctl(f"--endpoints={tmp_path / 'b'}", "doctor")
        assert "unreachable" in doctor.stdout and peers["a"] in doctor.stdout
        assert "no client port" in doctor.stdout, doctor.stdout


def test_the_last_replica_is_recovered_as_the_manual_says(tmp_path) -> None:
    peers = new_peers()
    page = steps(ROOT / "docs/embedding.md", "tests/package/test_serve_life.py")
    (line,) = (step.text for step in page if step.text.startswith("esker recover"))
    line = line.replace("/var/lib/shop/kv", str(tmp_path / "a"))
    with ExitStack() as stack:
        first, *others = (
            stack.enter_context(esker.serve(tmp_path / n, name=n, peers=peers, secret=SECRET))
            for n in peers
        )
        kv = stack.enter_context(first.connect_blocking(retry_timeout=60))
        kv.put("color", "red")
        for member in others:
            member.close()
        run_recover(line)
        assert (kv.get("color").value, voters(kv)) == (b"red", ["a"])


@pytest.mark.parametrize(("names", "secret"), [("", None), ("", SECRET), ("abc", SECRET)])
def test_it_is_restored_in_place(tmp_path, names, secret) -> None:
    peers, snapshot = new_peers(names), tmp_path / "backup.db"
    directory = tmp_path / ("long" * 30)
    with ExitStack() as stack:
        members = [
            stack.enter_context(esker.serve(directory / n, name=n, peers=peers, secret=secret))
            for n in names or "a"
        ]
        clients = [stack.enter_context(m.connect_blocking(retry_timeout=60)) for m in members]
        clients[0].put("color", "red")
        saved = eskerctl(f"--endpoints={directory / 'a'}", "snapshot", "save", str(snapshot))
        assert saved.returncode == 0, saved.stderr
        for color in ("green", "blue"):
            seen = clients[0].put("color", color).revision
            run_recover(f"esker recover --data-dir {directory / 'a'} --snapshot {snapshot}")
            assert [kv.get("color").value for kv in clients] == [b"red"] * len(clients)
            assert clients[0].put("other", "").revision > seen
    assert not list((directory / "a/serve").iterdir())


def test_replicas_whose_addresses_have_all_changed_say_how_to_recover(tmp_path, caplog) -> None:
    def start(peers):
        return [
            stack.enter_context(esker.serve(tmp_path / n, name=n, peers=peers, secret=SECRET))
            for n in peers
        ]

    def commands() -> set[str]:
        return set(re.findall(r"`(esker recover .*?)`", caplog.text))

    with ExitStack() as stack:
        for member in start(new_peers()):
            stack.enter_context(member.connect_blocking(retry_timeout=60)).put("color", "red")
            member.ready_blocking(60)
    with ExitStack() as stack:
        members = start(new_peers())
        wait_until("each has logged a command", lambda: len(commands()) == 3)
        assert any(run_recover(each, check=False) == 0 for each in commands())
        with members[0].connect_blocking(retry_timeout=60) as kv:
            assert kv.get("color").value == b"red"
            wait_until("three voters", lambda: voters(kv) == list("abc"))


def test_a_replica_with_data_of_its_own_is_refused_and_keeps_it(tmp_path) -> None:
    peers = new_peers()
    for name in "ab":
        with esker.serve(tmp_path / name) as member, member.connect_blocking() as kv:
            kv.put("owner", name)
    with esker.serve(tmp_path / "a", name="a", peers=peers) as first:
        first.ready_blocking(60)
        with (
            esker.serve(tmp_path / "b", name="b", peers=peers) as second,
            pytest.raises(esker.ServeError, match="sealed"),
        ):
            second.ready_blocking(60)
        assert first.connect_blocking().get("owner").value == b"a"
    with esker.serve(tmp_path / "b", force_new_cluster=True) as member:
        assert member.connect_blocking().get("owner").value == b"b"


@pytest.mark.parametrize("kept", ["a", "b"])
def test_a_sealed_replica_says_how_to_keep_either_history(tmp_path, kept) -> None:
    peers = new_peers("ab")
    for name in "ab":
        with esker.serve(tmp_path / name) as member, member.connect_blocking() as kv:
            kv.put("owner", name)
    with esker.serve(tmp_path / "a", name="a", peers=peers) as first:
        first.ready_blocking(60)
        with esker.serve(tmp_path / "b", name="b", peers=peers) as second:
            with pytest.raises(esker.ServeError) as refusal:
                second.ready_blocking(60)
            give_up, keep = re.findall(r"`(esker recover .*?)`", str(refusal.value))
            run_recover(keep if kept == "b" else f"{give_up} --data-dir {tmp_path / 'a'}")
            with second.connect_blocking(retry_timeout=60) as kv:
                assert kv.get("owner").value == kept.encode()


async def test_a_stop_signal_ends_the_wait_for_a_quorum(tmp_path) -> None:
    """Like uvicorn's, this handler only takes note."""
    noted = []
    earlier = signal.signal(signal.SIGTERM, handler := lambda *_: noted.append(True))
    try:
        async with esker.serve(tmp_path, name="a", peers=new_peers()) as member:
            asyncio.get_running_loop().call_later(0.1, signal.raise_signal, signal.SIGTERM)
            with pytest.raises(esker.ServeError, match="SIGTERM"):
                await member.ready()
        assert noted and signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, earlier)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
async def test_a_full_disk_raises_until_there_is_room(tmp_path) -> None:
    def run(*command):
        subprocess.run([*command, tmp_path], check=True)

    run("mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs")
    try:
        async with esker.serve(tmp_path / "kv") as member, member.connect(retry_timeout=1) as kv:
            await member.ready()
            written = 0
            with pytest.raises(esker.ServeError, match="No space left"):
                async with asyncio.timeout(60):
                    waiting = asyncio.create_task(member.wait())
                    while not waiting.done():
                        with suppress(esker.client.Error):
                            await kv.put(f"key/{written}", os.urandom(100_000))
                            written += 1
                    await waiting
            run("mount", "-o", "remount,size=200m")
            assert await kv.with_options(retry_timeout=60).count("key/", prefix=True) >= written
    finally:
        run("umount", "--lazy")
