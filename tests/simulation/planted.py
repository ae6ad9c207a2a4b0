"""Tests the simulation itself: plants a bug in the real code and looks for a seed that fails.

    python -m tests.simulation.planted                       all bugs, searching from seed 0
    python -m tests.simulation.planted victim-gap --jobs 4   one bug
    python -m tests.simulation.planted --known               try the recorded seeds first
    python -m tests.simulation.planted --refresh             the same, and record the seeds found

A seed counts only if it passes without the bug. The bugs are defined in `planted_*.py`.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import logging
import os
import re
import sys
import textwrap
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from tests.simulation import (
    planted_bugs,
    planted_grpc,
    planted_quotas,
    planted_repairs,
    planted_rights,
)
from tests.simulation.planted_bugs import Bug, Change
from tests.simulation.simulator import NoEnd, Report, run_bounded
from tests.simulation.swarm import OPERATOR_SEEDS, REPAIR_SEEDS, draw

BUGS: dict[str, Bug] = {
    **planted_bugs.BUGS,
    **planted_rights.BUGS,
    **planted_grpc.BUGS,
    **planted_quotas.BUGS,
    **planted_repairs.BUGS,
}

_BROKEN_PATCH = ("NameError(", "AttributeError(", "TypeError(", "UnboundLocalError(")
"""Errors that mean the mutated code is broken. The seed caught nothing; rewrite the bug."""

_INVARIANTS = (
    ("election safety", "one leader a term"),
    ("leader completeness", "leader completeness"),
    ("log matching", "log matching"),
    ("promises:", "promises to other members"),
    ("state machines", "same effects everywhere"),
    ("membership:", "membership is raft's"),
    ("quotas:", "usage of quotas is exact"),
    ("model: entry", "answers of the model"),
    ("stale:", "linearizability"),
    ("was applied", "at most once"),
    ("took effect outside", "linearizability"),
    ("was refused with", "refused is without effect"),
    ("was answered", "answers of the model"),
    ("reads below", "compaction is final"),
    ("got the lock", "locks in turn"),
    ("watch of", "watch promises"),
    ("rights:", "rights in force"),
    ("gRPC:", "rules of gRPC"),
    ("lease ", "leases live their time"),
    ("states:", "same rows at rest"),
    ("a structure is not sound", "structures are sound"),
    ("CORRUPT alarm", "corruption check"),
    (" fell from ", "nothing falls"),
    ("finished a compaction", "nothing falls"),
    ("no job works on", "compactions are finished"),
    ("rows: ", "compactions keep what they must"),
    ("request ids:", "an id names one request"),
    ("evidence:", "damaged files are kept"),
    ("founding:", "one cluster"),
    *((f"rule {number}:", f"the operator's rule {number}") for number in (1, 2, 3, 5)),
    ("liveness:", "liveness"),
    (" ended: ", "members' own assertions"),
    (" ended by itself", "members' own assertions"),
    ("an unhandled error", "members' own assertions"),
)


class CannotPlant(Exception):
    """The code that a bug mutates no longer exists."""


class Catch(NamedTuple):
    """The result of searching for one bug. `seed` is -1 if none of the `tried` seeds caught it."""

    name: str
    seed: int
    tried: int
    by: str
    problem: str
    seconds: float


# -- planting


@contextmanager
def planted(bug: Bug) -> Iterator[None]:
    """Plant the bug in this process for the block. CannotPlant is raised before any change."""
    changed = [(function_of(change), _wrong_code(change)) for change in bug.changes]
    with ExitStack() as undo:
        for function, code in changed:
            undo.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = code
        yield


def function_of(change: Change) -> FunctionType:
    """Look up the function that `change` targets. Raises CannotPlant if it does not exist."""
    module, _, path = change.function.partition(":")
    owner: Any = importlib.import_module(f"esker.{module}")
    for name in path.split("."):
        if name not in vars(owner):
            raise CannotPlant(f"{change.function} is gone")
        owner = vars(owner)[name]
    function = owner.fget if isinstance(owner, property) else owner
    if not isinstance(function, FunctionType):
        raise CannotPlant(f"{change.function} is no function")
    return function


def _wrong_code(change: Change) -> CodeType:
    """Compile the mutated function and return its code object.

    It replaces the original code object, so existing references to the function run the bug too.
    """
    function = function_of(change)
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(change.right) != 1:
        count = source.count(change.right)
        raise CannotPlant(f"{change.function} has {change.right!r} {count} times")
    text = source.replace(change.right, change.wrong)
    made: dict[str, Any] = {}
    name = f"<wrong {change.function}>"
    exec(compile(text, name, "exec"), dict(function.__globals__), made)
    code: CodeType = made[function.__name__].__code__
    if code.co_freevars != function.__code__.co_freevars:
        raise CannotPlant(f"{change.function} closes over {function.__code__.co_freevars}")
    return code


# -- hunting


def hunt(bug: Bug, seeds: Iterable[int]) -> Catch:
    """Find the first of `seeds` that fails with the bug and passes without it.
    Raises CannotPlant.
    """
    began, tried = time.process_time(), 0
    for seed in seeds:
        tried += 1
        with planted(bug):
            report = run_bounded(seed)
        if not report.problem or NoEnd.__name__ in report.problem:
            continue  # An infinite loop is not an invariant violation.
        broken = next((kind for kind in _BROKEN_PATCH if kind in report.problem), None)
        if broken is not None:
            raise CannotPlant(f"{bug.name} does not run: {report.problem[:1500]}")
        if not run_bounded(seed).problem:
            took = time.process_time() - began
            return Catch(bug.name, seed, tried, invariant(report), report.problem, took)
    return Catch(bug.name, -1, tried, "", "", time.process_time() - began)


def invariant(report: Report) -> str:
    """The name of the invariant that the report shows was violated."""
    found = [(report.problem.find(sign), name) for sign, name in _INVARIANTS]
    return min((where for where in found if where[0] >= 0), default=(0, "?"))[1]


def seeds_of(bug: Bug, *, known: bool) -> list[int]:
    """The seeds to try, skipping those that cannot expose the bug.

    With `known`, the seed that last caught it comes first.
    """
    seeds = list(range(bug.within))
    if bug.needs == "repairs":
        seeds = [REPAIR_SEEDS + seed for seed in seeds]
    elif bug.needs == "operator":
        seeds = [OPERATOR_SEEDS + seed for seed in seeds]
    elif bug.needs:
        seeds = [seed for seed in seeds if getattr(draw(seed, Random(seed)), bug.needs)]
    if not known:
        return seeds
    return [bug.seed, *(seed for seed in seeds if seed != bug.seed)]


def hunt_named(name: str, seeds: list[int]) -> Catch:
    """Search for a seed that catches one bug. Runs in its own process."""
    logging.disable(logging.CRITICAL)
    return hunt(BUGS[name], seeds)


def record_seed(name: str, seed: int) -> None:
    """Rewrite the `seed=` argument of a bug in the file that defines it."""
    pattern = re.compile(rf'(bug\(\s*"{re.escape(name)}",.*?\bseed=)[\d_]+', re.DOTALL)
    for path in Path(__file__).parent.glob("planted_*.py"):
        source, found = pattern.subn(rf"\g<1>{seed:_}", path.read_text(), count=1)
        if found:
            # Replace the file atomically, because new workers may be importing it.
            path.with_suffix(".new").write_text(source)
            path.with_suffix(".new").replace(path)
            return
    raise LookupError(f"no file defines the bug {name}")


def main() -> int:
    parser = argparse.ArgumentParser(description="plant bugs, and see the simulation find them")
    parser.add_argument("names", nargs="*", metavar="NAME", help="all when none is given")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--known", action="store_true", help="try the recorded seeds first")
    parser.add_argument("--refresh", action="store_true", help="--known, and record new seeds")
    parser.add_argument("--seeds", type=int, help="from 0; each bug has its own number")
    parser.add_argument("--why", action="store_true", help="print what was seen")
    arguments = parser.parse_args()
    missed = 0
    print(f"{'bug':27} {'caught by':27} {'seed':>10} {'tried':>5} {'seconds':>8}")
    with ProcessPoolExecutor(arguments.jobs, max_tasks_per_child=1) as pool:
        jobs = {}
        for name in arguments.names or BUGS:
            seeds = seeds_of(BUGS[name], known=arguments.known or arguments.refresh)
            if arguments.seeds is not None:
                seeds = list(range(arguments.seeds))
            jobs[pool.submit(hunt_named, name, seeds)] = name
        for job in as_completed(jobs):
            try:
                catch = job.result()
            except CannotPlant as error:
                print(f"{jobs[job]:27} CANNOT BE PLANTED: {error}", flush=True)
                missed += 1
                continue
            missed += catch.seed < 0
            seed = str(catch.seed) if catch.seed >= 0 else "-"
            by = catch.by or "NOT CAUGHT"
            print(
                f"{catch.name:27} {by:27} {seed:>10} {catch.tried:>5} {catch.seconds:>8.1f}",
                flush=True,
            )
            if arguments.refresh and catch.seed not in (-1, BUGS[catch.name].seed):
                record_seed(catch.name, catch.seed)
            if arguments.why:
                print(f"    {catch.problem.partition(chr(10))[0][:400]}", flush=True)
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main())
