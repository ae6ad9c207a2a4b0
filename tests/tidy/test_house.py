"""House rules that ruff cannot check. CONTRIBUTING.md lists them with their reasons."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.tidy.source import IN_ONE_PROCESS, ROOT, Module, all_modules, files

pytestmark = IN_ONE_PROCESS

FILE_LINES_MAX = 700
FUNCTION_LINES_MAX = 70
TEST_FUNCTION_LINES_MAX = 90

TEXTS = [path for path in files() if path.suffix not in {".png", ".ico", ".db", ".snap", ".woff2"}]
DOCUMENTS = [path for path in files() if path.suffix == ".md"]

# Split, so that this file does not contain what it looks for.
LOCAL_PATH = re.compile(r"(?<![\w.])/(?:home|root|work|Users)/\w|\.\./share" r"d\b")

Function = ast.FunctionDef | ast.AsyncFunctionDef


def is_test(module: Module) -> bool:
    return module.path.parts[0] == "tests"


def lines_of(node: Function) -> int:
    assert node.end_lineno is not None
    return node.end_lineno - node.lineno + 1


def oversized(module: Module) -> Iterator[str]:
    count = len((ROOT / module.path).read_text().splitlines())
    if count > FILE_LINES_MAX:
        yield f"{module.path} has {count} lines"
    limit = TEST_FUNCTION_LINES_MAX if is_test(module) else FUNCTION_LINES_MAX
    for node in module.nodes:
        if isinstance(node, Function) and lines_of(node) > limit:
            yield f"{module.path}:{node.lineno}: {node.name} has {lines_of(node)} lines"


def test_sizes() -> None:
    assert [fault for module in all_modules() for fault in oversized(module)] == []


def named_calls(node: ast.AST) -> set[str]:
    """Return the unqualified names of everything called under a node."""
    called = (item.func for item in ast.walk(node) if isinstance(item, ast.Call))
    return {
        each.attr if isinstance(each, ast.Attribute) else each.id
        for each in called
        if isinstance(each, ast.Attribute | ast.Name)
    }


def asserting(functions: list[Function]) -> set[str]:
    """Return the names of the functions that assert or raise, directly or indirectly."""
    named = {"raises", "fail", "check_call", "run_state_machine_as_test"}
    named |= {
        function.name
        for function in functions
        if any(isinstance(item, ast.Assert | ast.Raise) for item in ast.walk(function))
    }
    calls = [(function.name, named_calls(function)) for function in functions]
    while more := {name for name, called in calls if named & called} - named:
        named |= more
    return named


def test_every_test_asserts_something() -> None:
    functions = [
        (module, node)
        for module in all_modules()
        for node in module.nodes
        if isinstance(node, Function)
    ]
    named = asserting([node for _, node in functions if not node.name.startswith("test_")])
    idle = [
        f"{module.path}:{node.lineno}: {node.name}"
        for module, node in functions
        if is_test(module) and node.name.startswith("test_")
        if not any(isinstance(item, ast.Assert) for item in ast.walk(node))
        if not named & named_calls(node)
    ]
    assert idle == []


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
    tests = filter(is_test, all_modules())
    assert [f"{each.path}:{line}" for each in tests for line in timing_assertions(each.nodes)] == []


def test_no_local_paths() -> None:
    faults = []
    for path in TEXTS:
        text = (ROOT / path).read_text(errors="replace")
        faults += [f"{path}: {found}" for found in LOCAL_PATH.findall(text)]
    assert faults == []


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
        name: re.findall(pattern, (ROOT / name).read_text(), re.MULTILINE)[0]
        for name, pattern in patterns.items()
    }
    assert len(set(found.values())) == 1, found
