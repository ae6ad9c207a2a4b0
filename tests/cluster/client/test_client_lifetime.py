"""A client in the life of a real program: imports, forks, event loops and garbage collection."""

from __future__ import annotations

import tempfile

import pytest

import esker
from esker.client.probes import read_page
from tests.cluster.client.programs import run_program
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Member


@pytest.mark.gate
def test_a_child_reconnects_and_leaves_its_parents_lock_alone(shared: Member) -> None:
    def program(endpoint: str) -> None:
        import os
        import sys

        import esker

        with esker.connect_blocking(endpoint) as kv, kv.lock("forked", ttl=60) as lock:
            events = kv.watch("child")
            if not os.fork():
                kv.put("child", "wrote")
                print(next(events).kv.value)
                try:
                    lock.wait()
                except esker.client.LockLost as error:
                    print("parent process" in str(error))
                sys.exit()  # This leaves both blocks.
            os.wait()
            print(next(events).kv.value, kv.get(lock.key) is not None)

    assert run_program(program, shared.endpoint) == ["b'wrote'", "True", "b'wrote' True"]


def test_a_child_is_not_fenced_after_its_block_has_ended(shared: Member) -> None:
    def program(endpoint: str) -> None:
        import multiprocessing

        import esker

        kv = esker.connect_blocking(endpoint)

        def write():
            return kv.put("pool", "").revision > 0

        with kv.lock("pool", ttl=60):
            pool = multiprocessing.get_context("fork").Pool(1)
            print(pool.apply(write))
        with pool:
            print(pool.apply(write))

    assert run_program(program, shared.endpoint) == ["True", "True"]


def test_a_child_does_not_keep_the_lease_of_a_dead_parent_alive(shared: Member) -> None:
    def program(endpoint: str) -> None:
        import os

        import esker

        kv = esker.connect_blocking(endpoint)
        with kv.lease(2) as lease:
            kv.put("parent", "", lease=lease)
            events = kv.watch("parent")
            if os.fork():
                os._exit(0)
            print(next(events).type.name)

    assert run_program(program, shared.endpoint) == ["DELETE"]


def test_an_asyncio_client_moves_between_loops_and_processes(shared: Member) -> None:
    def program(endpoint: str) -> None:
        import asyncio
        import os

        import esker

        kv = esker.connect(endpoint)
        asyncio.run(kv.put("loop", "first"))

        async def main():
            async with kv.lease(60) as lease:
                await kv.put("leased", "", lease=lease)
                if not os.fork():
                    print(asyncio.run(kv.get("loop")).value)
                    os._exit(0)
                os.wait()  # noqa: ASYNC222
                print(await kv.get("leased") is not None)

        asyncio.run(main())

    assert run_program(program, shared.endpoint) == ["b'first'", "True"]


def test_a_fork_that_runs_no_hooks(shared: Member) -> None:
    """uWSGI forks like this."""

    def program(endpoint: str) -> None:
        import ctypes
        import os
        import time

        import esker

        kv = esker.connect_blocking(endpoint)
        flags, events = kv.mirror("c-fork/"), kv.watch("c-fork/a")
        left, leave = os.pipe()
        with kv.lock("c-fork", ttl=60):
            time.sleep(0.2)  # No other thread may be waiting for the GIL.
            if not ctypes.PyDLL(None).fork():
                os.read(left, 1)
                flags.reach(kv.put("c-fork/a", "free").revision)
                print(flags["a"], next(events).kv.value)
                os._exit(0)
        os.write(leave, b"!")
        os.wait()
        print(next(events).kv.value)

    assert run_program(program, shared.endpoint) == ["b'free' b'free'", "b'free'"]


def test_a_dropped_client_leaves_no_socket_or_thread(shared: Member) -> None:
    def program(endpoint: str) -> None:
        import asyncio
        import os
        import threading

        import esker

        def used():
            return len(os.listdir("/proc/self/fd")), threading.active_count()

        async def main():
            before = used()
            for _ in range(20):
                await esker.connect(endpoint).get("a")
                esker.connect_blocking(endpoint).watch("a")
            while used() != before:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            print("gone")

        asyncio.run(main())

    assert run_program(program, shared.endpoint) == ["gone"]


def test_a_unix_socket(new_cluster: NewCluster) -> None:
    with tempfile.TemporaryDirectory() as short:
        cluster, url = new_cluster(1), f"unix://{short}/esker.sock"
        cluster[0].flags["listen-client-urls"] = f"{cluster[0].client_url},{url}"
        cluster.start()
        with esker.connect_blocking(url) as kv:
            assert kv.put("a", "b").revision == 2
            assert b"etcd_server_has_leader 1" in read_page(kv.settings, url, "/metrics")
