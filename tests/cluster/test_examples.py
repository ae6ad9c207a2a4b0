"""The README's worker, and the web service in examples/shop.py, as programs that get killed."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from datetime import datetime
from itertools import pairwise
from urllib.request import Request, urlopen

import pytest

import esker
from tests.cluster.harness import ROOT, free_port, wait_until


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
    (code,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert len(code.splitlines()) < 30
    first = start("-c", code)
    done = [first.stdout.readline()]
    second = start("-c", code)
    first.send_signal(signal.SIGINT)
    done += [*first.stdout, second.stdout.readline(), second.stdout.readline()]
    assert len(set(done)) == len(done) and all(" b'" in line for line in done)


def test_the_shop_loses_nothing_when_its_leader_is_killed(start, tmp_path):
    ports, peer_ports = {name: free_port() for name in "abc"}, [free_port() for _ in range(3)]

    def replica(name):
        options = ["--port", ports[name], "--every", 1, "--peer-ports", *peer_ports]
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

    peers = {name: f"127.0.0.1:{port}" for name, port in zip(ports, peer_ports, strict=True)}
    with (
        esker.serve(tmp_path / "data/shop-a", name="a", peers=peers) as member,
        member.connect_blocking(namespace="shop/") as kv,
    ):
        assert {pair.version for pair in kv.range("orders/", prefix=True)} == {2}
        reports = list(kv.range("report@", prefix=True))
    # The newest ones may be done out of order.
    times = [datetime.fromisoformat(pair.key.decode().partition("@")[2]) for pair in reports[:-2]]
    assert {(later - earlier).seconds for earlier, later in pairwise(times)} == {1}
    assert {pair.version for pair in reports} == {1}
