"""Callbacks are passed to constructors, never assigned from outside afterwards."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator

from tests.tidy.source import IN_ONE_PROCESS, PACKAGES, modules

pytestmark = IN_ONE_PROCESS

FUNCTION_TYPE = re.compile(r"(Callable|Done|Cancel)\b")


def is_function(annotation: ast.expr | None) -> bool:
    return annotation is not None and bool(FUNCTION_TYPE.match(ast.unparse(annotation)))


def hooks(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the attributes that hold callbacks, judging by their own or their parameter's type."""
    for node in nodes:
        match node:
            case ast.AnnAssign(target=ast.Name(id=name) | ast.Attribute(attr=name)):
                if is_function(node.annotation):
                    yield name
            case ast.FunctionDef(name="__init__", args=ast.arguments(args=args, kwonlyargs=named)):
                given = {each.arg for each in args + named if is_function(each.annotation)}
                for statement in node.body:
                    match statement:
                        case ast.Assign([ast.Attribute(attr=name)], ast.Name(id=value)):
                            if value in given:
                                yield name


def assigned(nodes: Iterable[ast.AST], names: set[str]) -> Iterator[int]:
    """The lines that assign to an attribute with one of these names, except to one of `self`."""
    for node in nodes:
        match node:
            case ast.Attribute(value=owner, attr=name, ctx=ast.Store()):
                if name in names and ast.unparse(owner) != "self":
                    yield node.lineno


def test_no_hook_is_assigned_from_outside() -> None:
    source = modules(*PACKAGES)
    names = {name for module in source for name in hooks(module.nodes)}
    assert names
    assert [f"{each.path}:{line}" for each in source for line in assigned(each.nodes, names)] == []
