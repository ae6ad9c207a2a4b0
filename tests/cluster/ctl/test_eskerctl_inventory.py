"""`eskerctl queue`, `schedules` and `locks`, against esker and etcd."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from hashlib import md5
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

import esker
from esker.client import BlockingClient, op, rpcs
from esker.ctl.inventory import search
from tests.cluster.eskerctl import run
from tests.cluster.etcd_programs import running_etcd
from tests.cluster.harness import Member, free_port
from tests.cluster.workloads import ERROR, PROCESS, shop
from tests.waiting import wait_until


@pytest.fixture(params=["esker", pytest.param("etcd", marks=pytest.mark.compat)])
def endpoint(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "esker":
        yield request.getfixturevalue("alone").client_url
    else:
        with running_etcd(tmp_path) as etcd:
            yield etcd.client_url


def listed(endpoint: str, *arguments: str) -> Any:
    done = run(*arguments, "-w", "json", at=endpoint)
    assert done.code == 0, done.err
    (rows,) = json.loads(done.out).values()
    return rows


def test_listing(endpoint: str) -> None:
    with shop(endpoint):
        (queue,) = listed(endpoint, "queue", "list")
        assert queue.pop("age") > 0
        assert queue == {"name": "shop/mail", "ready": 1, "delayed": 1, "running": 1, "dead": 2}
        jobs = listed(endpoint, "queue", "jobs", "mail", "--namespace=shop/")
        assert [(job["id"], job["worker"]) for job in jobs[:2]] == [
            ("running", PROCESS),
            ("ready", ""),
        ]
        assert jobs[-1]["error"].endswith(ERROR)
        (schedule,) = listed(endpoint, "schedules", "shop/")
        assert (schedule["name"], schedule["definition"]) == ("digest", "every 3600s")
        assert {
            lock["name"]: ([each["process"] for each in lock["holders"]], len(lock["waiters"]))
            for lock in listed(endpoint, "locks")
        } == {"shop/leader": ([""], 0), "shop/migrate": ([PROCESS], 0), "shop/slots": (["", ""], 1)}
        for output in ("simple", "table", "fields"):
            text = run("queue", "jobs", "shop/mail", "--long", "-w", output, at=endpoint).out
            assert "<b>down</b>" in text and "\x1b" not in text


def test_retrying_and_removing(endpoint: str) -> None:
    with shop(endpoint):
        assert run("queue", "retry", "shop/mail", at=endpoint).code
        assert run("queue", "remove", "shop/mail", "unknown", at=endpoint).code
        assert run("queue", "remove", "shop/mail", "--dead", at=endpoint).code
        assert listed(endpoint, "queue", "retry", "shop/mail", "first", "later") == 2
        assert listed(endpoint, "queue", "remove", "shop/mail", "--dead", "--yes") == 1
        jobs = listed(endpoint, "queue", "jobs", "shop/mail")
        assert {job["id"] for job in jobs} == {"first", "later", "ready", "running"}


def test_metrics(endpoint: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    options = f"--endpoints={endpoint}", f"--listen-metrics={address}"

    def scrape() -> str:
        with suppress(OSError), urlopen(f"http://{address}/metrics") as response:
            return response.read().decode()
        return ""

    command = [sys.executable, "-m", "esker.ctl", "queue", "export", *options]
    with shop(endpoint), subprocess.Popen(command) as exporter:
        try:
            wait_until("it serves", scrape)
            assert 'esker_queue_jobs{queue="shop/mail",state="dead"} 2.0' in scrape()
        finally:
            exporter.terminate()


def test_the_search_skips_crowds(alone: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "PAGE_KEYS", 20)
    call, pages = BlockingClient.call, []

    def counting(client: BlockingClient, rpc: Any, request: Any) -> Any:
        pages.append(rpc is rpcs.RANGE)
        return call(client, rpc, request)

    with esker.connect_blocking(alone.client_url) as kv:
        for batch in range(100):
            ids = [md5(b"%d.%d" % (batch, each)).hexdigest() for each in range(40)]
            jobs = [kv.queue("app/big").put_op("") for _ in ids]
            results = [op.put(f"app/results/{each}", "") for each in ids]
            kv.txn(then=[*jobs, *results, *(op.put(f"app/user-{each}", "") for each in ids)])
        others = {b"app/big2", b"app/uploads", b"app/using", b"zoo"}
        for name in others:
            kv.queue(name).put("")
        kv.queue("app/user-7x/mail").put("")
        monkeypatch.setattr(BlockingClient, "call", counting)
        found = search.search(kv)
        assert found.queues == {b"app/big", *others}
        assert sum(pages) * search.PAGE_KEYS < 1500
        assert b"app/user-" in found.skipped and not any(b"big" in each for each in found.skipped)
        assert search.search(kv, b"app/user-7x").queues == {b"app/user-7x/mail"}


def test_the_search_finds_the_neighbor_of_a_long_queue(
    alone: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "PAGE_KEYS", 20)
    names = {b"tasks.a", b"tasks.b", b"tasks.c"}
    with esker.connect_blocking(alone.client_url) as kv:
        for name, size in zip(sorted(names), (15, 200, 1), strict=True):
            for number in range(size):
                kv.queue(name).put("", id=str(number))
        assert search.search(kv).queues == names
