"""Every command in the documentation works, and prints what the page shows."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.testing import Cluster
from tests.docs import metrics_page
from tests.docs.pages import PAGES, ROOT, Step, commands, pattern, scenarios, steps
from tests.docs.reader import Reader

SCENARIOS = [
    pytest.param(page, scenario, id=name)
    for page in PAGES
    for name, scenario in scenarios(page).items()
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("page", "scenario"), SCENARIOS)
def test_commands_of_the_page(page: Path, scenario: list[Step], tmp_path: Path) -> None:
    with Reader(page, tmp_path) as reader:
        reader.read(scenario)


def test_metrics_in_the_documentation_exist() -> None:
    with Cluster() as cluster:
        present = metrics_page.page(cluster[0]).splitlines()
    assert set((ROOT / "docs/metrics.md").read_text().splitlines()) <= set(present)


def test_every_page_has_a_command_with_its_output() -> None:
    """Otherwise no test would notice when the page goes out of date."""
    checked = {
        page
        for page in PAGES
        for step in steps(page)
        if (step.kind == "run" and step.output) or step.kind == "run by"
    }
    assert sorted(set(PAGES) - checked) == []


def test_blocks_that_another_test_runs_name_it() -> None:
    runners = {step.text for page in PAGES for step in steps(page) if step.kind == "run by"}
    assert runners
    assert [name for name in runners if not (ROOT / name).is_file()] == []


def test_output_belongs_to_its_command() -> None:
    block = ["$ eskerctl put a \\", "    1", "OK", "$ true", "$ eskerctl get a", "a", "1"]
    found = [(step.line, step.text, step.output) for step in commands("console", block, 5)]
    assert found == [
        (5, "eskerctl put a \\\n    1", "OK"),
        (8, "true", None),
        (9, "eskerctl get a", "a\n1"),
    ]


def test_dots_stand_for_any_text() -> None:
    shown = pattern("revision ... of n1\n...\nend")
    assert shown.fullmatch("revision 7 of n1\nfirst\nsecond\nend")
    assert not shown.fullmatch("revision 7 of n2\nfirst\nend")
