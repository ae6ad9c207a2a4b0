"""The Compose file in examples/django."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.cluster.harness import ROOT, free_port
from tests.waiting import wait_until

NAME = f"esker-django-test-{os.getpid()}"
Compose = Callable[..., str]


def output_of(*command: str | Path, **variables: str) -> str:
    cwd, env = ROOT / "examples/django", os.environ | variables
    return subprocess.check_output(command, cwd=cwd, env=env, text=True).strip()


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def compose(address: str) -> Iterator[Compose]:
    base = output_of(Path(__file__).with_name("base.sh"))
    if base.startswith("skipped: "):
        pytest.skip(base.removeprefix("skipped: "))
    program = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    images = {"ESKER_IMAGE": f"{NAME}-member", "SITE_IMAGE": f"{NAME}-site"}
    variables = {"BASE_IMAGE": base, "BUILD_NETWORK": "host", "ESKER_COMPILE": "0", **images}

    def run(*arguments: str) -> str:
        return output_of(*program, "-p", NAME, *arguments, SITE_PORT=address, **variables)

    yield run
    print(run("logs", "--tail=40"))
    run("down", "--volumes", "--timeout=1")
    subprocess.run(["docker", "image", "rm", "--no-prune", *images.values()], check=False)


@pytest.mark.timeout(1200)
def test_orders_are_shipped_through_an_outage(compose: Compose, address: str) -> None:
    def shipped(form: bytes | None = None) -> list[bool]:
        with urlopen(f"http://{address}/orders", form, timeout=30) as response:
            return [order["is_shipped"] for order in json.load(response)["orders"]]

    def health() -> str:
        worker = compose("ps", "-q", "worker")
        return output_of("docker", "inspect", "--format={{.State.Health.Status}}", worker)

    compose("up", "--build", "--detach")
    wait_until("the worker is healthy", lambda: health() == "healthy", 120)
    wait_until("the site serves", lambda: shipped() == [])
    shipped(b"item=book")
    wait_until("it is shipped", lambda: shipped() == [True])

    compose("kill", "member")
    assert shipped(b"item=pen") == [True, False]
    wait_until("the worker is unhealthy", lambda: health() == "unhealthy", 120)
    compose("up", "--detach", "--force-recreate")
    wait_until("both are shipped", lambda: shipped() == [True, True], 120)
    wait_until("the worker is healthy again", lambda: health() == "healthy", 120)
