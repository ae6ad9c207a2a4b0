"""Planted bugs fit the code, and the hunt for them works. `make mutants` runs it for all."""

from __future__ import annotations

import pytest

from esker.mvcc.key_index import KeyIndex
from tests.simulation import planted
from tests.simulation.planted import BUGS
from tests.simulation.planted_bugs import Bug, Change


@pytest.mark.gate
def test_the_hunt_catches_an_obvious_bug_and_ends_with_its_budget() -> None:
    hunts = [planted.Hunt("replaced-by-voter", 0)]
    (caught,) = planted.hunt_all(hunts, minutes=1.5, jobs=1)
    assert caught.problem and not caught.is_real
    assert list(planted.hunt_all(hunts, minutes=0, jobs=1)) == hunts


@pytest.mark.parametrize("name", BUGS)
def test_a_bug_is_planted_and_reverted(name: str) -> None:
    bug = BUGS[name]
    functions = [planted.function_of(change) for change in bug.changes]
    right = [function.__code__ for function in functions]
    with planted.planted(bug):
        wrong = [function.__code__ for function in functions]
        assert all(a is not b for a, b in zip(right, wrong, strict=True))
    assert [function.__code__ for function in functions] == right


def test_a_planted_bug_reaches_callers_that_hold_the_function() -> None:
    entry = KeyIndex(b"k", 2, 0, 2, 1)
    entry.tombstone(3, 0)
    vanishes = entry.vanishes
    with planted.planted(BUGS["tombstone-dropped"]):
        assert vanishes(3)
    assert not vanishes(3)


@pytest.mark.parametrize(
    "change",
    [
        Change("mvcc.key_index:KeyIndex.gone", "x", "y"),
        Change("mvcc.key_index:KeyIndex", "x", "y"),
        Change("mvcc.key_index:KeyIndex.vanishes", "text that is missing", "y"),
        Change("mvcc.key_index:KeyIndex.vanishes", "e", "f"),
    ],
)
def test_a_bug_that_does_not_fit_the_code_cannot_be_planted(change: Change) -> None:
    good = BUGS["tombstone-dropped"].changes[0]
    code = planted.function_of(good).__code__
    with (
        pytest.raises(planted.CannotPlant),
        planted.planted(Bug("bug", "", (good, change))),
    ):
        pass
    assert planted.function_of(good).__code__ is code
