"""What is special about the blocking client: threads and signals."""

from __future__ import annotations

import inspect
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from esker import client
from esker.client import connect_blocking, rpcs
from esker.protocol.messages import WatchResponse
from tests.scripts import script
from tests.unit.client.stub_server import HANG, StubServer


def interrupted_get(endpoint: str) -> None:
    """`interrupt_main` marks a signal as pending and wakes nobody, as a signal does that arrives
    just before the wait.
    """
    import _thread
    import threading

    import esker

    with esker.connect_blocking(endpoint, timeout=None) as kv:
        try:
            threading.Timer(0.2, _thread.interrupt_main).start()
            kv.get("a")
        except KeyboardInterrupt:
            print("interrupted")


def test_a_signal_that_wakes_nobody_ends_an_endless_wait(server: StubServer) -> None:
    server.scripts = [[HANG]]
    command = [sys.executable, "-W", "ignore", "-c", script(interrupted_get, server.endpoint)]
    assert subprocess.check_output(command, text=True, timeout=60) == "interrupted\n"


def test_another_thread_closes_a_stream(server: StubServer) -> None:
    server.scripts = [[WatchResponse(1), HANG]]
    with ThreadPoolExecutor() as pool, connect_blocking(server.endpoint) as kv:
        call = kv.open(rpcs.WATCH)
        assert call.receive()
        with pytest.raises(TimeoutError):
            call.receive(0.01)
        rest = pool.submit(list, call)
        call.close()
        assert rest.result() == []


@pytest.mark.parametrize(
    "name",
    ["Client", "Range", "Watch", "Call", "Lease", "Claim", "Lock", "Mirror", "Queue", "Tick"],
)
def test_the_twin_has_every_method_with_the_same_parameters(name: str) -> None:
    original, twin = getattr(client, name), getattr(client, f"Blocking{name}")
    for method, function in inspect.getmembers(original, inspect.isfunction):
        if not method.startswith("_") and method not in ("aclose", "leading", "fenced_by", "work"):
            parameters = inspect.signature(getattr(twin, method)).parameters
            assert parameters == inspect.signature(function).parameters, method
