"""The blocking client in the programs that run Python web applications."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.cluster.client.programs import run_program
from tests.cluster.harness import Member, free_port, serving
from tests.scripts import script
from tests.waiting import wait_until

pytestmark = pytest.mark.compat


WORKERS = 4
GUNICORN = f"gunicorn --workers={WORKERS} --bind={{address}} --worker-class=gevent"
UWSGI = (
    f"uwsgi --processes={WORKERS} --enable-threads --die-on-term --no-orphans"
    " --http-socket={address} --home={prefix} --module=shop"
)
SERVERS = {
    "uwsgi": f"{UWSGI} --master",
    "uwsgi without a master": UWSGI,
    "gevent": f"{GUNICORN} shop",
    "gevent after the import": f"{GUNICORN} --preload shop",
}


def shop(endpoint: str) -> None:
    """The WSGI module that the servers load."""
    import asyncio
    import os
    import time

    import esker

    kv = esker.connect_blocking(endpoint)
    flags = kv.mirror("web/")

    def application(environ, start):
        assert asyncio._get_running_loop() is None  # Otherwise Django refuses all queries.
        with kv.lock("web-lock"):
            kv.add("web-requests")
        start("200 OK", [])
        time.sleep(0.02)  # This lets the other workers take requests.
        return [b"%d %b" % (os.getpid(), flags["color"])]


@pytest.mark.parametrize("server", SERVERS)
def test_every_workers_mirror_follows(shared: Member, tmp_path: Path, server: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    name, *flags = SERVERS[server].format(address=address, prefix=sys.prefix).split()
    if not (program := shutil.which(name, path=sysconfig.get_path("scripts"))):
        pytest.skip(f"{name} is not installed")
    (tmp_path / "shop.py").write_text(script(shop, shared.endpoint))

    colors: dict[bytes, bytes] = {}

    def visit(_: int) -> None:
        opener = build_opener(ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://{address}", timeout=30) as response:
            worker, color = response.read().split()
            colors[worker] = color

    def all_show(color: bytes) -> bool:
        list(visitors.map(visit, range(2 * WORKERS)))
        return list(colors.values()) == [color] * WORKERS

    shared.client.put(b"web/color", b"red")
    # The workers outlive a master that is killed, so they get a process group.
    command = ["setsid", program, *flags]
    with (
        ThreadPoolExecutor(2 * WORKERS) as visitors,
        serving(command, tmp_path, PYTHONPATH=str(tmp_path)) as master,
    ):
        try:
            wait_until("all workers", partial(all_show, b"red"))
            shared.client.put(b"web/color", b"green")
            wait_until("the change", partial(all_show, b"green"))
        finally:
            os.killpg(master.pid, signal.SIGKILL)


def test_greenlets_wait_without_blocking_each_other(shared: Member) -> None:
    pytest.importorskip("gevent")

    def program(endpoint: str) -> None:
        from gevent import monkey

        monkey.patch_all()

        import asyncio
        import signal

        import gevent

        import esker

        with esker.connect_blocking(endpoint.replace("127.0.0.1", "localhost")) as kv:

            def increment():
                with kv.lock("green-lock"):
                    found = kv.get("green")
                    kv.put("green", str(int(found.value if found else 0) + 1))

            gevent.joinall([gevent.spawn(increment) for _ in range(20)], raise_error=True)
            print(kv.get("green").value)

            def work(lock):
                kv.queue("green-jobs").put(repr(asyncio._get_running_loop()))
                lock.wait()

            with kv.leading("green-leader", "", work), kv.queue("green-jobs").take() as job:
                print(job.value)

            with gevent.Timeout(0.1, False), kv.queue("green-jobs").take():
                print("the queue is empty")
            print(signal.pthread_sigmask(signal.SIG_BLOCK, []), asyncio._get_running_loop())

    assert run_program(program, shared.endpoint) == ["b'20'", "b'None'", "set() None"]


def test_an_embedded_member_under_gevent(tmp_path: Path) -> None:
    pytest.importorskip("gevent")

    def program(directory: str) -> None:
        from gevent import monkey

        monkey.patch_all()

        import esker

        with esker.serve(directory) as member, member.connect_blocking() as kv:
            member.ready_blocking(60)
            print(kv.put("a", "b").revision)

    assert run_program(program, str(tmp_path)) == ["2"]
