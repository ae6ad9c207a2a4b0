"""Test tiers and Hypothesis profiles.

A test's markers put it in exactly one tier:

    (none)     fast       `make check` and the gate, `.ci/run`
    slow       gate       `.ci/run`
    extended   test-all   `make test-all`; implies `slow`

Property tests draw the same examples on every run, so failures are reproducible. Set
HYPOTHESIS_PROFILE to `many` for five times as many, or to `thorough` for 50 times as many, with
new ones on every run.
"""

from __future__ import annotations

import gc
import os
import re
import signal
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

TESTS = Path(__file__).parent
FOLDER_MARKERS = {
    TESTS / "cluster": "slow",
    TESTS / "browser": "extended",
    TESTS / "docker": "extended",
    TESTS / "fuzz": "extended",
    TESTS / "helm": "extended",
}
"""Folders without fast tests, and the marker that all their tests get."""

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    # A shell's background jobs ignore SIGINT, and child processes inherit that. Some tests need to
    # interrupt their children, so restore the handler.
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("fast", max_examples=20, deadline=None, derandomize=True, database=None)
settings.register_profile("many", settings.get_profile("fast"), max_examples=100)
settings.register_profile(
    "thorough",
    max_examples=1000,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "fast"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fail-on-skip", action="store_true", help="report skipped tests as failed")
    parser.addoption("--allow-skip", metavar="REGEX", help="skip reasons that do not count")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep a fast run from importing the slow-only folders, which need the `dev` extra."""
    if config.option.markexpr == "not slow" and collection_path in FOLDER_MARKERS:
        return True
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    for folder, marker in FOLDER_MARKERS.items():
        if folder in item.path.parents:
            item.add_marker(marker)
    if item.get_closest_marker("extended"):
        item.add_marker("slow")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Freeze the collected tests, or every full garbage collection would traverse all of them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


Report = pytest.TestReport | pytest.CollectReport


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return fail_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    return fail_unexpected_skip((yield), collector.config)


def fail_unexpected_skip(report: Report, config: pytest.Config) -> Report:
    if config.option.fail_on_skip and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not (config.option.allow_skip and re.search(config.option.allow_skip, reason)):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}"
    return report


@pytest.fixture(autouse=True)
def short_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Maintenance/Top from taking two seconds in members that run in this process."""
    monkeypatch.setattr("esker.node.activity.observer.WINDOW_SECONDS", 0.01)
