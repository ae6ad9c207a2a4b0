"""House rules that ruff cannot check. CONTRIBUTING.md lists them with their reasons."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from packaging.version import Version

from tests.tidy.source import IN_ONE_PROCESS, ROOT, files, modules

pytestmark = IN_ONE_PROCESS

TEXTS = [path for path in files() if path.suffix not in {".png", ".ico", ".db", ".snap", ".woff2"}]
DOCUMENTS = [path for path in files() if path.suffix == ".md"]

# Split, so that this file does not contain what it looks for.
LOCAL_PATH = re.compile(r"/(?:(?<![\w.]/)(?:home|root|work|Users)/\w|(?<=\.\./)share" r"d\b)")


def named_calls(node: ast.AST) -> set[str]:
    """Return the unqualified names of everything called under a node."""
    called = (item.func for item in ast.walk(node) if isinstance(item, ast.Call))
    return {
        each.attr if isinstance(each, ast.Attribute) else each.id
        for each in called
        if isinstance(each, ast.Attribute | ast.Name)
    }


CLOCKS = {"monotonic", "time", "perf_counter"}


def timing_assertions(nodes: Iterable[ast.AST]) -> Iterator[int]:
    """Yield the lines that assert an upper bound on elapsed time, as in `time() - started < 5`."""
    for node in nodes:
        if not isinstance(node, ast.Assert):
            continue
        for compare in (item for item in ast.walk(node.test) if isinstance(item, ast.Compare)):
            sides = [compare.left, *compare.comparators]
            for side, sign in zip(sides, compare.ops, strict=False):
                passed = isinstance(side, ast.BinOp) and isinstance(side.op, ast.Sub)
                if passed and isinstance(sign, ast.Lt | ast.LtE) and CLOCKS & named_calls(side):
                    yield node.lineno


def test_no_test_asserts_an_upper_bound_on_time() -> None:
    tests = [each for each in modules("tests") if any(f"{name}(" in each.text for name in CLOCKS)]
    assert [f"{each.path}:{line}" for each in tests for line in timing_assertions(each.nodes)] == []


def test_no_local_paths() -> None:
    faults = []
    for path in TEXTS:
        text = (ROOT / path).read_text(errors="replace")
        faults += [f"{path}: {found}" for found in LOCAL_PATH.findall(text)]
    assert faults == []


def test_javascript_has_no_long_lines() -> None:
    assert [
        f"{path}:{number}"
        for path in TEXTS
        if path.suffix == ".js"
        for number, line in enumerate((ROOT / path).read_text().splitlines(), 1)
        if len(line) > 100
    ] == []


LINK = re.compile(r"\[[^\]]*\]\(([^)#\s]+)[^)]*\)")
NAMED = re.compile(r"`((?:[\w.-]+/)+[\w.-]+\.(?:py|md|toml|sh|txt|yml))`")


def broken_links(path: Path) -> Iterator[str]:
    text = (ROOT / path).read_text()
    named = [link for link in LINK.findall(text) if "://" not in link] + NAMED.findall(text)
    for name in named:
        if not (ROOT / name).exists() and not (ROOT / path.parent / name).exists():
            yield f"{path}: there is no {name}"


def test_links() -> None:
    assert [fault for path in DOCUMENTS for fault in broken_links(path)] == []


def test_the_license_and_its_name_agree() -> None:
    assert "Apache License" in (ROOT / "LICENSE").read_text()
    assert "Apache-2.0" in (ROOT / "pyproject.toml").read_text()


def test_the_version_is_the_same_everywhere() -> None:
    patterns = {
        "pyproject.toml": r'^version = "(.+)"',
        "node/api/version.py": r'^VERSION = "(.+)"',
        "cluster-configs/helm/Chart.yaml": r"^version: (.+)",
        "CHANGELOG.md": r"^## (\d\S+)",
    }
    found = {
        name: Version(re.findall(pattern, (ROOT / name).read_text(), re.MULTILINE)[0])
        for name, pattern in patterns.items()
    }
    released = found.pop("CHANGELOG.md")
    assert len(set(found.values())) == 1, found
    version = found["pyproject.toml"]
    assert version > released if version.is_devrelease else version == released
