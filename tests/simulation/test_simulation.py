"""Whole clusters under faults: three short runs, and fixed seeds. `make explore` draws more."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
from contextlib import closing, suppress
from functools import cache

import pytest

from tests.simulation import simulator
from tests.simulation.seed_tiers import in_two_tiers
from tests.simulation.sim_loop import SimLoop
from tests.simulation.swarm import OPERATOR_SEEDS, RECIPE_SEEDS, REPAIR_SEEDS


@cache
def short_run(seed: int) -> simulator.Report:
    return simulator.run(seed, seconds=1.0)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_short_run(seed: int) -> None:
    report = short_run(seed)
    assert not report.problem, report.problem + report.detail


def test_a_task_group_cancels_its_tasks_in_the_same_order_in_every_run() -> None:
    async def cancel_many() -> list[asyncio.Task[None]]:
        ended: list[asyncio.Task[None]] = []
        with suppress(TimeoutError):
            async with asyncio.timeout(1), asyncio.TaskGroup() as group:
                for number in range(50):
                    task = group.create_task(asyncio.sleep(2), name=str(number))
                    task.add_done_callback(ended.append)
        return ended

    def run() -> list[asyncio.Task[None]]:
        with closing(SimLoop()) as loop:
            return loop.run_until_complete(cancel_many())

    first, second = run(), run()  # The first run's tasks keep their addresses.
    assert [task.get_name() for task in first] == [task.get_name() for task in second] != []


def test_the_same_seed_gives_the_same_run() -> None:
    first, second = short_run(3), simulator.run(3, seconds=1.0)
    assert first.digest == second.digest
    assert first.counts == second.counts
    assert first.digest != short_run(2).digest


@pytest.mark.gate
@pytest.mark.timeout(400)  # The recipes' seed takes a minute of CPU, on a core that it shares.
@pytest.mark.parametrize(
    "seed",
    [3, *(pytest.param(seed, marks=pytest.mark.system) for seed in (26, 45, RECIPE_SEEDS + 3))],
)
def test_the_same_seed_gives_the_same_run_in_every_process(seed: int) -> None:
    """A run must not depend on hash order or on object addresses."""
    digests = set()
    for hash_seed in ("0", "4711"):
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulation.simulator", str(seed), "--seconds", "2"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=False,
        )
        digests.add(done.stdout.split("digest ")[1].split(",")[0])
    assert len(digests) == 1, digests


def check_seed(seed: int) -> None:
    try:
        report = simulator.run_bounded(seed)
    finally:
        logging.disable(logging.NOTSET)
    assert not report.problem, f"{report.problem}\n{report.detail}\n{simulator.replay_hint(seed)}"


@pytest.mark.gate
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", in_two_tiers(range(50)))
def test_fixed_seed(seed: int) -> None:
    check_seed(seed)


@pytest.mark.gate
@pytest.mark.parametrize("base", [REPAIR_SEEDS, OPERATOR_SEEDS], ids=["repair", "operator"])
@pytest.mark.parametrize("seed", in_two_tiers(range(20, 40)))
def test_fixed_light_seed(base: int, seed: int) -> None:
    check_seed(base + seed)


@pytest.mark.gate
@pytest.mark.parametrize("seed", in_two_tiers(range(6)))
def test_fixed_recipe_seed(seed: int) -> None:
    check_seed(RECIPE_SEEDS + seed)
