"""The manual says what to do about each message of /readyz."""

from __future__ import annotations

import ast
import re

from esker.node.server.health import _CHECKS
from tests.tidy.source import ROOT

PAGE = (ROOT / "docs/self-repair.md").read_text()


def test_every_wait_is_in_the_table() -> None:
    states = set()
    for path in (ROOT / "node").rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "Advice(" in text else ():
            if isinstance(node, ast.Call) and re.search("Advice$", ast.unparse(node.func)):
                states |= {each.value for each in node.args[:1] if isinstance(each, ast.Constant)}
    assert set(re.findall(r"\| `(?:sealed, and )?waiting for (.+?)` \|", PAGE)) == states - {""}


def test_every_check_is_in_the_table() -> None:
    assert set(re.findall(r"\| `\[-\](\w+) failed` \|", PAGE)) == set(_CHECKS["readyz"])
