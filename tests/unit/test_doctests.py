"""The examples in the package's docstrings run."""

from __future__ import annotations

import doctest
import importlib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MODULES = sorted(
    ".".join(("esker", *path.relative_to(base).with_suffix("").parts))
    for base, folder in ((ROOT / "esker", ""), (ROOT, "mvcc"), (ROOT, "node"), (ROOT, "raft"))
    for path in (base / folder).rglob("*.py")
    if ">>> " in path.read_text()
)


@pytest.mark.parametrize("name", MODULES)
def test_examples(name: str) -> None:
    result = doctest.testmod(importlib.import_module(name.removesuffix(".__init__")))
    assert result.failed == 0
    assert result.attempted > 0
