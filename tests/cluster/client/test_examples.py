"""The README's worker, and the web service in examples/shop.py, as programs that get killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from itertools import count, pairwise
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, Request, build_opener, urlopen

import pytest

import esker
from tests.chaos.namespaces import Namespaces
from tests.cluster.harness import ROOT, free_port
from tests.waiting import wait_until


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def run(*arguments):
            command = [sys.executable, "-u", *map(str, arguments)]
            process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
            stack.callback(stack.enter_context(process).kill)
            return process

        yield run


@pytest.mark.gate
def test_the_worker_in_the_readme(start):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (code,) = (each for each in blocks if "asyncio.run" in each)
    assert len(code.splitlines()) < 30
    first = start("-c", code)
    done = [first.stdout.readline()]
    second = start("-c", code)
    first.send_signal(signal.SIGINT)
    done += [*first.stdout, second.stdout.readline(), second.stdout.readline()]
    assert len(set(done)) == len(done) and all(" b'" in line for line in done)


def test_the_shop_loses_nothing_when_its_leader_is_killed(start, tmp_path):
    ports = {name: free_port() for name in "abc"}
    peers = {name: f"127.0.0.1:{free_port()}" for name in ports}

    def replica(name):
        options = ["--port", ports[name], "--every", 1, "--peers", *peers.values()]
        return start(ROOT / "examples/shop.py", name, *options)

    def ask(name, path, body=None):
        url, method = f"http://127.0.0.1:{ports[name]}/{path}", "PUT" if body else "GET"
        with suppress(OSError), urlopen(Request(url, body, method=method), timeout=60) as response:
            return response.read().decode()

    def status(name):
        return json.loads(ask(name, "status") or "{}")

    def order(name, numbers):
        for number in numbers:
            assert ask(name, f"orders/{number}", b"socks") == "accepted\n"

    replicas = {name: replica(name) for name in ports}
    wait_until("a leader", lambda: all(status(name).get("leader") for name in ports))
    leader = status("a")["leader"]
    survivor = next(name for name in ports if name != leader)
    assert ask(leader, "orders/0", b"socks") is None
    for name in ports:
        assert json.loads(ask(name, "flags/open", b"true"))["flags"] == {"open": True}
    order(leader, range(60))
    replicas[leader].kill()
    order(survivor, range(50, 80))
    wait_until("a successor", lambda: status(survivor)["leader"] not in (leader, None))
    replicas[leader] = replica(leader)
    for number in range(80):
        wait_until("the order", lambda n=number: ask(leader, f"orders/{n}") == "done: socks")
    wait_until("an empty queue", lambda: status(leader)["jobs"] == 0)
    reports = status(leader)["reports"]
    wait_until("more reports", lambda: status(leader)["reports"] > reports + 1)

    with (
        esker.serve(tmp_path / "data/shop-a", name="a", peers=peers, log_level="info") as member,
        member.connect_blocking(namespace="shop/") as kv,
    ):
        assert {pair.version for pair in kv.range("orders/", prefix=True)} == {2}
        reports = list(kv.range("report@", prefix=True))
    # The newest ones may be done out of order.
    times = [datetime.fromisoformat(pair.key.decode().partition("@")[2]) for pair in reports[:-2]]
    assert {(later - earlier).seconds for earlier, later in pairwise(times)} == {1}
    assert {pair.version for pair in reports} == {1}


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
@pytest.mark.timeout(300)
def test_no_request_fails_in_a_rolling_deploy_and_a_stranger_gets_nothing(tmp_path):
    def release(name, version, secret="s" * 32, **options):
        """Each version has its own environment, setting and HTTP port."""
        python = tmp_path / f"v{version}" / Path(sys.executable).relative_to(sys.prefix)
        given = [f"--host={hosts[name]}", f"--port={8000 + version}", "--peers"]
        given += [f"{hosts[each]}:2380" for each in options.get("peers", "abc")]
        given += [f"--log-level={'info' if version == 1 else 'warn'}"]
        command = [python, ROOT / "examples/shop.py", options.get("poses_as", name), *given]
        process = subprocess.Popen(
            [*network.prefix(name), *command],
            cwd=tmp_path / name,
            env={**os.environ, "PYTHONPATH": str(ROOT), "SHOP_SECRET": secret},
        )
        stack.callback(stack.enter_context(process).kill)
        return process

    def ask(name, version, path, body=None):
        url, method = f"http://{hosts[name]}:{8000 + version}/{path}", "PUT" if body else "GET"
        with build_opener(ProxyHandler({})).open(
            Request(url, body, method=method), None, 60
        ) as got:
            return got.read().decode()

    def is_up(name, version):
        with suppress(OSError):
            return ask(name, version, "status")

    def customer(name):
        for number in count():
            with turns[name]:  # A load balancer drains the old version before it is stopped.
                ask(name, versions[name], f"orders/{name}{number}", b"socks")
                assert ask(name, versions[name], f"orders/{name}{number}").endswith("socks")
            if is_done.wait(0.05):
                break
        return f"orders/{name}{number}"

    with ExitStack() as stack:
        network = stack.enter_context(closing(Namespaces(dict)))
        hosts = {name: urlsplit(network.place(name)[1]).hostname for name in "abcd"}
        for name in hosts:
            (tmp_path / name).mkdir()
        for version in (1, 2):
            (tmp_path / f"v{version}").symlink_to(sys.prefix)
        old, versions = {name: release(name, 1) for name in "abc"}, dict.fromkeys("abc", 1)
        wait_until("all serve", lambda: all(is_up(name, 1) for name in old))
        for name in old:
            ask(name, 1, "flags/open", b"true")
        stranger = release("d", 1, "x" * 32, poses_as="c", peers="abd")

        turns, is_done = {name: threading.Lock() for name in old}, threading.Event()
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(is_done.set)
        customers = [pool.submit(customer, name) for name in old]
        for name, process in old.items():
            release(name, 2)
            wait_until("the new version", lambda name=name: is_up(name, 2))
            with turns[name]:
                versions[name] = 2
            process.terminate()
            assert process.wait(60) == 0
        (tmp_path / "v1").unlink()
        is_done.set()
        for last in [each.result() for each in customers]:
            wait_until("the last order", lambda last=last: ask("a", 2, last) == "done: socks")

        assert stranger.poll() is None and not is_up("d", 1)
        assert (tmp_path / "d/data/shop-c/serve/control").exists()
        assert not (tmp_path / "d/data/shop-c/member/backend/CURRENT").exists()
