"""docs/errors.md lists every error with advice, and is up to date."""

from __future__ import annotations

from pathlib import Path

from esker.node.api.error_page import ADVICE, page
from esker.node.api.status import STATUSES

DOCS = Path(__file__).parents[4] / "docs"


def test_each_error_has_advice() -> None:
    assert ADVICE.keys() == STATUSES.keys()
    assert sum(row.startswith(("| `", "| a")) for row in page().splitlines()) == len(STATUSES)


def test_the_page_is_up_to_date() -> None:
    """To regenerate it: `python -m esker.node.api.error_page > docs/errors.md`."""
    assert (DOCS / "errors.md").read_text() == page() + "\n"
