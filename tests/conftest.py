"""Test tiers and Hypothesis profiles; tests/README.md explains both.

A test belongs to the tier of its closest marker, or else to that of its folder. Such tests are also
marked `slow`. The rest are fast, and run in `make check` and in the gate.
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
TIERS = ("gate", "system", "compat", "deploy", "docker", "kubeadm")
FOLDER_TIERS = {
    TESTS / "cluster": "system",
    TESTS / "django": "compat",
    **{TESTS / name: name for name in ("docker", "kubeadm")},
    **{TESTS / name: "deploy" for name in ("browser", "docs", "helm", "package")},
}
"""Folders without fast tests, and the default tier of their tests."""

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    # A shell's background jobs ignore SIGINT, and child processes inherit that. Some tests need to
    # interrupt their children, so restore the handler.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The gate draws the same examples on every run. `make explore` draws more, and new ones.
settings.register_profile("fixed", max_examples=20, deadline=None, derandomize=True, database=None)
settings.register_profile(
    "explore",
    settings.get_profile("fixed"),
    max_examples=100,
    derandomize=False,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "fixed"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, action="append", help="run only these tiers")
    parser.addoption("--fail-on-skip", action="store_true", help="report skipped tests as failed")
    parser.addoption("--allow-skip", metavar="REGEX", help="skip reasons that do not count")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep a fast run from importing the slow-only folders, which need the `dev` extra."""
    if config.option.markexpr == "not slow" and collection_path in FOLDER_TIERS:
        return True
    return None


def tier_of(item: pytest.Item) -> str:
    """The test's tier, or an empty string for a fast test."""
    # A parameter's markers come after those of its function, and are closer.
    marks = [mark for node in item.listchain() for mark in node.own_markers]
    tiers = [mark.name for mark in reversed(marks) if mark.name in TIERS]
    tiers += [tier for folder, tier in FOLDER_TIERS.items() if folder in item.path.parents]
    return tiers[0] if tiers else ""


def pytest_itemcollected(item: pytest.Item) -> None:
    if tier_of(item):
        item.add_marker("slow")
    elif item.get_closest_marker("slow"):
        raise pytest.UsageError(f"no tier would run {item.nodeid}: mark it with one of {TIERS}")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tiers := config.option.tier:
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in tiers])
        items[:] = [item for item in items if tier_of(item) in tiers]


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
    if config.option.fail_on_skip and report.skipped:
        is_skip = isinstance(report.longrepr, tuple)
        reason = report.longrepr[2].removeprefix("Skipped: ") if is_skip else "xfail"
        if not (config.option.allow_skip and re.search(config.option.allow_skip, reason)):
            vars(report).pop("wasxfail", None)  # With it, a failure would not set the exit code.
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}"
    return report


@pytest.fixture(autouse=True)
def short_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Maintenance/Top from taking two seconds in members that run in this process."""
    monkeypatch.setattr("esker.node.activity.observer.WINDOW_SECONDS", 0.01)
