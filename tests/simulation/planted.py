"""Tests the simulation itself: plants bugs in the real code, and counts how many it catches.

    python -m tests.simulation.planted --minutes 15   all bugs, on fresh seeds
    python -m tests.simulation.planted victim-gap     one bug

A seed catches a bug if it fails with the bug and passes without it. The bugs are defined in
`planted_*.py`. A miss only lowers the score. The exit status is 1 if a bug no longer fits the code,
or if a seed fails without any bug.
"""

from __future__ import annotations

import argparse
import builtins
import dis
import importlib
import inspect
import itertools
import multiprocessing
import os
import re
import sys
import textwrap
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random, SystemRandom
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from tests.simulation import (
    planted_bugs,
    planted_footprint,
    planted_grpc,
    planted_permissions,
    planted_quotas,
    planted_recipes,
    planted_repairs,
)
from tests.simulation.planted_bugs import Bug, Change
from tests.simulation.simulator import NoEnd, replay_hint, run_bounded
from tests.simulation.swarm import OPERATOR_SEEDS, RECIPE_SEEDS, REPAIR_SEEDS, draw

BUGS: dict[str, Bug] = {
    **planted_bugs.BUGS,
    **planted_permissions.BUGS,
    **planted_footprint.BUGS,
    **planted_grpc.BUGS,
    **planted_quotas.BUGS,
    **planted_recipes.BUGS,
    **planted_repairs.BUGS,
}

_BROKEN_MUTATION = re.compile(
    r'NameError|UnboundLocalError|File "<wrong .*\n(?:AttributeError|TypeError)'
)
"""The mutated code itself does not run. Such errors further down are the bug's consequences."""
_FIRST_ROUND_SECONDS = 3.0


class CannotPlant(Exception):
    """A bug no longer fits the code that it mutates."""


class Hunt(NamedTuple):
    """The search for one bug. `seed` has caught it if there is a `problem`, or else is the next
    to try. With `is_real`, that seed fails without the bug too.
    """

    name: str
    seed: int
    tried: int = 0
    problem: str = ""
    is_real: bool = False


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
    used = {step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL"}
    if unknown := used - {*function.__globals__, *vars(builtins)}:
        raise CannotPlant(f"{change.function} would merely crash: it has no {unknown}")
    return code


# -- hunting


def seeds_for(bug: Bug, first: int) -> Iterator[int]:
    """The seeds from `first` on whose runs have what the bug needs."""
    bases = {"repairs": REPAIR_SEEDS, "operator": OPERATOR_SEEDS, "recipes": RECIPE_SEEDS}
    if base := bases.get(bug.needs):
        return itertools.count(max(first, base + first % REPAIR_SEEDS))
    return (
        seed
        for seed in itertools.count(first)
        if not bug.needs or getattr(draw(seed, Random(seed)), bug.needs)
    )


def resume(hunt: Hunt, *, seconds: float, deadline: float) -> Hunt:
    """Try more seeds, for `seconds` of CPU time or until the Unix time `deadline`.

    Raises CannotPlant.
    """
    bug, end = BUGS[hunt.name], time.process_time() + seconds
    for tried, seed in enumerate(seeds_for(bug, hunt.seed), hunt.tried):
        if time.process_time() >= end or time.time() >= deadline:
            return Hunt(bug.name, seed, tried)
        with planted(bug):
            report = run_bounded(seed)
        if not report.problem or NoEnd.__name__ in report.problem:
            continue  # An infinite loop is not an invariant violation.
        if _BROKEN_MUTATION.search(report.problem + report.detail):
            raise CannotPlant(f"{bug.name} does not run at seed {seed}: {report.problem[:1500]}")
        real = run_bounded(seed).problem
        return Hunt(bug.name, seed, tried + 1, real or report.problem, is_real=bool(real))
    raise AssertionError("the seeds do not end")


def hunt_all(hunts: list[Hunt], *, minutes: float, jobs: int) -> Iterator[Hunt]:
    """Yield each hunt when it ends. Every round gives the remaining bugs twice as much time."""
    seconds, deadline = _FIRST_ROUND_SECONDS, time.time() + 60 * minutes
    # A process for each hunt, so that no bug's state reaches the next.
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=1) as pool:
        while hunts and time.time() < deadline:
            step = partial(resume, seconds=seconds, deadline=deadline)
            results, hunts, seconds = pool.imap_unordered(step, hunts), [], 2 * seconds
            for hunt in results:
                if hunt.problem:
                    yield hunt
                else:
                    hunts.append(hunt)
    yield from hunts


def main() -> int:
    parser = argparse.ArgumentParser(description="plant bugs, and count how many are caught")
    parser.add_argument("names", nargs="*", metavar="NAME", help="all when none is given")
    parser.add_argument("--minutes", type=float, default=15.0, help="the time budget (15)")
    parser.add_argument("--seed", type=int, help="the first seed; drawn if not given")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - BUGS.keys():
        parser.error(f"no such bug: {', '.join(sorted(unknown))}")
    first = SystemRandom().randrange(10**8) if arguments.seed is None else arguments.seed
    hunts = [Hunt(name, first) for name in arguments.names or BUGS]
    print(f"from seed {first}\n{'bug':27} {'seed':>10} {'tried':>5}  caught by", flush=True)
    caught = real = 0
    for hunt in hunt_all(hunts, minutes=arguments.minutes, jobs=arguments.jobs):
        seed, problem = hunt.seed if hunt.problem else "-", hunt.problem.partition("\n")[0]
        print(f"{hunt.name:27} {seed:>10} {hunt.tried:>5}  {problem[:100] or 'MISSED'}", flush=True)
        if hunt.is_real:
            print(f"That seed FAILS WITHOUT the bug too; {replay_hint(hunt.seed)}", flush=True)
            real += 1
        elif hunt.problem:
            caught += 1
    print(f"score: {caught} of {len(hunts)} planted bugs caught")
    return int(real > 0)


if __name__ == "__main__":
    sys.exit(main())
