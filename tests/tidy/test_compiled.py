"""Constructs that mypyc accepts without a warning, but compiles wrongly."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.tidy.source import ROOT

MODULES = (ROOT / "build-backend/compiled-modules.txt").read_text().splitlines()[1:]


def unsafe_suspensions(source: str) -> Iterator[int]:
    """Yield the lines that can suspend while an exception is being handled.

    A compiled coroutine or generator has no exception state of its own. The thread would go on
    handling that exception, chain every later one to it, and never free their frames.
    """
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.AsyncWith):
            yield node.lineno
        elif isinstance(node, ast.Try):
            for clause in (*node.handlers, *node.finalbody):
                for inner in ast.walk(clause):
                    if isinstance(inner, ast.Await | ast.AsyncFor | ast.Yield | ast.YieldFrom):
                        yield inner.lineno


@pytest.mark.parametrize(
    "source", ["async with a: b", "try: a\nfinally: await b", "try: a\nexcept E: yield"]
)
def test_an_unsafe_suspension_is_found(source: str) -> None:
    assert list(unsafe_suspensions(source))


def test_compiled_code_does_not_suspend_while_handling_an_exception() -> None:
    sources = {name: (ROOT / "esker" / name).read_text() for name in MODULES}
    assert [(name, line) for name in sources for line in unsafe_suspensions(sources[name])] == []
