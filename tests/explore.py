"""Looks for new bugs on fresh seeds, for a given time.

    python -m tests.explore --minutes 15          everything
    python -m tests.explore hypothesis chaos      only these kinds

Each round is one command with its seed in it, so that command reproduces a failure. A seed does so
only until the code changes: find the cause, and write a regression test for it.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import NamedTuple

from tests.simulation.swarm import OPERATOR_SEEDS, RECIPE_SEEDS, REPAIR_SEEDS

ROOT = Path(__file__).parents[1]
REPORTS = "build/explore"
_SEEDS = 10**8
_LAST_LINES = 60
HANG_SECONDS = 1200.0

Command = Callable[[int], str]
"""Returns the command line for a seed."""


def simulation(base: int, count: int, seed: int) -> str:
    first = base + seed
    return f"python -m tests.simulation.simulator --seeds {first}..{first + count} --jobs 1"


def hypothesis(seed: int) -> str:
    files = sorted(
        path.relative_to(ROOT)
        for path in ROOT.glob("tests/**/test_*.py")
        if re.search(r"^ *@given\b|RuleBasedStateMachine\)", path.read_text(), re.MULTILINE)
    )
    return (
        f"env HYPOTHESIS_PROFILE=explore python -m pytest -q -n0 -m hypothesis --timeout=900"
        f" --hypothesis-seed={seed} {Random(seed).choice(files)}"
    )


def chaos(seed: int) -> str:
    return f"python -m tests.chaos --seconds 60 --seed {seed} --report {REPORTS}/chaos-{seed}"


def fuzzer(seed: int) -> str:
    target = "protobuf" if seed % 2 else "http2"
    return f"python -m tests.fuzz.{target} -seed={seed} -runs=30000 -artifact_prefix={REPORTS}/"


def etcd(seed: int) -> str:
    path = "tests/cluster/node/services/test_random_requests.py"
    return f"env ESKER_SEED={seed} python -m pytest -q -n0 {path}"


KINDS: dict[str, Command] = {
    "simulation": partial(simulation, 0, 10),
    "repairs": partial(simulation, REPAIR_SEEDS, 60),
    "operator": partial(simulation, OPERATOR_SEEDS, 40),
    "recipes": partial(simulation, RECIPE_SEEDS, 5),
    "hypothesis": hypothesis,
    "chaos": chaos,
    "fuzzer": fuzzer,
    "etcd": etcd,
}
_SHARES = {"simulation": 2.0, "hypothesis": 3.0, "fuzzer": 0.5, "etcd": 0.5}
"""Each kind's share of the time, where that is not 1."""


class Round(NamedTuple):
    command: str
    seconds: float
    failure: str
    """The end of the output if the command has failed, and otherwise empty."""


def run_round(command: str, limit: float = HANG_SECONDS) -> Round:
    """Run `command`. After `limit` seconds it counts as hung, and is aborted with a stack dump."""
    started = time.monotonic()
    words = [sys.executable if word == "python" else word for word in shlex.split(command)]
    variables = os.environ | {"PYTHONFAULTHANDLER": "1"}
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        process = subprocess.Popen(words, cwd=ROOT, env=variables, stdout=output, stderr=output)
        try:
            ending = f"exit status {process.wait(limit)}"
        except subprocess.TimeoutExpired:
            ending = f"still running after {limit:g} s"
            process.send_signal(signal.SIGABRT)
            process.wait()
        output.seek(0)
        lines = [*output.read().splitlines()[-_LAST_LINES:], ending]
    failure = "\n".join(lines) if process.returncode else ""
    return Round(command, time.monotonic() - started, failure)


def explore(kinds: Mapping[str, Command], *, seconds: float, jobs: int) -> list[Round]:
    """Start rounds for `seconds`, always of the kind that is furthest behind its share of time."""
    deadline, rounds = time.monotonic() + seconds, []
    spent: Counter[str] = Counter()
    running: dict[Future[Round], str] = {}

    def priority(kind: str) -> tuple[bool, float]:
        return kind in running.values(), spent[kind] / _SHARES.get(kind, 1.0)

    with ThreadPoolExecutor(jobs) as pool:
        while running or time.monotonic() < deadline:
            while len(running) < jobs and time.monotonic() < deadline:
                kind = min(kinds, key=priority)
                command = kinds[kind](SystemRandom().randrange(1, _SEEDS))
                running[pool.submit(run_round, command)] = kind
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                rounds.append(done := future.result())
                spent[running.pop(future)] += done.seconds
                verdict = "FAILED" if done.failure else "ok"
                print(f"{verdict:6} {done.seconds:4.0f} s  {done.command}", flush=True)
                if done.failure:
                    print(done.failure, flush=True)
    return rounds


def main() -> int:
    parser = argparse.ArgumentParser(description="look for new bugs on fresh seeds")
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"of {', '.join(KINDS)}")
    parser.add_argument("--minutes", type=float, default=15.0, help="to start rounds for (15)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    arguments = parser.parse_args()
    if unknown := set(arguments.kinds) - KINDS.keys():
        parser.error(f"no such kind: {', '.join(sorted(unknown))}")
    kinds = {name: KINDS[name] for name in arguments.kinds or KINDS}
    if "etcd" in kinds and not os.environ.get("ETCD_BIN"):
        if arguments.kinds:
            parser.error("etcd: set ETCD_BIN to the directory with the programs of etcd 3.7")
        print("ETCD_BIN is not set, so nothing is compared with etcd")
        del kinds["etcd"]
    (ROOT / REPORTS).mkdir(parents=True, exist_ok=True)
    rounds = explore(kinds, seconds=60 * arguments.minutes, jobs=arguments.jobs)
    failed = [each for each in rounds if each.failure]
    for each in failed:
        print(f"reproduce: {each.command}")
    print(f"{len(rounds) - len(failed)} passed, {len(failed)} failed")
    return int(bool(failed) or not rounds)


if __name__ == "__main__":
    sys.exit(main())
