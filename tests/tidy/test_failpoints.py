"""The failpoint registry matches the calls in the source."""

from __future__ import annotations

import ast

from esker.node.runtime.failpoint import ALL_FAILPOINTS
from tests.tidy.source import IN_ONE_PROCESS, PACKAGES, modules

pytestmark = IN_ONE_PROCESS


def hit_names() -> set[str]:
    """Names that the source hits; `f"{...}.after_x"` stands for every registered name that fits."""
    found: set[str] = set()
    for module in (each for each in modules(*PACKAGES) if "hit(" in each.text):
        for node in module.nodes:
            if not isinstance(node, ast.Call) or not node.args:
                continue
            if ast.unparse(node.func).rpartition(".")[2] not in ("hit", "_hit"):
                continue
            match node.args[0]:
                case ast.Constant(value=str(name)):
                    found.add(name)
                case ast.JoinedStr(values=[ast.FormattedValue(), ast.Constant(value=str(end))]):
                    found.update(name for name in ALL_FAILPOINTS if name.endswith(end))
                case ast.JoinedStr(values=[ast.Constant(value=str(start)), *_]):
                    found.update(name for name in ALL_FAILPOINTS if name.startswith(start))
    return found


def test_every_hit_is_registered() -> None:
    assert hit_names() - ALL_FAILPOINTS.keys() == set()


def test_every_failpoint_is_hit_somewhere() -> None:
    assert ALL_FAILPOINTS.keys() - hit_names() == set()
