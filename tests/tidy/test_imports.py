"""Replicated code is pure. import-linter checks the direction of imports (pyproject.toml)."""

from __future__ import annotations

import ast
import re
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.tidy.source import (
    IN_ONE_PROCESS,
    PACKAGES,
    Module,
    all_modules,
    below,
    imports,
    modules,
    short,
)

pytestmark = IN_ONE_PROCESS

PURE = (
    "raft.core",
    "mvcc",
    "node.apply",
    "protocol.kv",
    "protocol.fields",
    "protocol.messages",
    "node.api.log_messages",
    "protocol.errors",
    "bbolt",
)
"""Functions of their input: replicas and reruns must agree byte for byte."""

IMPURE = ("mvcc.lmdb",)
"""The durable backend: files and its writer thread."""

OUTSIDE_WORLD = (
    *("asyncio", "concurrent", "threading", "multiprocessing", "queue", "signal", "socket"),
    *("selectors", "ssl", "http", "urllib", "json", "time", "datetime", "random", "secrets"),
    *("uuid", "os", "io", "pathlib", "tempfile", "shutil", "subprocess", "logging.handlers"),
    *("aiohttp", "uvloop", "lmdb"),
)


def is_pure(module: Module) -> bool:
    return any(below(module.name, name) for name in PURE) and not any(
        below(module.name, name) for name in IMPURE
    )


def test_no_cycles() -> None:
    graph = {
        module.name: {target for target, _ in imports(module) if target != module.name}
        for module in modules(*PACKAGES)
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(f"modules import each other: {' > '.join(error.args[1])}")


def impurities(node: ast.AST) -> str:
    """The reason why the result of a node depends on more than its input; empty for most nodes."""
    match node:
        case ast.AsyncFunctionDef() | ast.Await():
            return "async"
        case ast.Constant(value=float()):
            return "a float"
        case ast.Call(func=ast.Name(id="id" | "hash" as name)):
            return f"{name}()"
        case ast.For(iter=over) | ast.comprehension(iter=over) if is_set(over):
            return "the order of a set"
    return ""


def is_set(over: ast.expr) -> bool:
    match over:
        case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
    return False


def test_pure() -> None:
    faults = []
    for module in (module for module in all_modules() if is_pure(module)):
        for target, line in imports(module):
            if any(below(target, name) for name in OUTSIDE_WORLD):
                faults.append(f"{module.path}:{line}: {target} in a pure package")
        for node in module.nodes:
            if found := impurities(node):
                faults.append(f"{module.path}:{getattr(node, 'lineno', '?')}: {found}")
    assert faults == []


VAGUE = {"utils", "util", "common", "helpers", "helper", "base", "misc"}


def test_no_vague_names() -> None:
    vague = [module.name for module in all_modules() if VAGUE & set(module.name.split("."))]
    assert vague == []


def test_nothing_imports_a_test_module() -> None:
    """What several tests share belongs in a support module, where its next user can find it."""
    importing = re.compile(
        r"^ *(?:from|import) tests\b(?:[^(\n]*|.*\([^)]*)\btest_\w+", re.MULTILINE
    )
    assert [module.path for module in modules("tests") if importing.search(module.text)] == []


def test_a_module_that_is_started_by_name_is_also_imported() -> None:
    """Otherwise import-linter would miss that dependency."""
    for module in modules(*PACKAGES):
        started = {short(name) for name in re.findall(r'"-m", "([\w.]+)"', module.text)}
        assert not started or started <= {name for name, _ in imports(module)}, module.path
