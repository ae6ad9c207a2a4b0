"""Classes stay small, apart from the exceptions listed here."""

from __future__ import annotations

import ast

from tests.tidy.source import IN_ONE_PROCESS, PACKAGES, Module, modules

pytestmark = IN_ONE_PROCESS

LINES_MAX = 350
METHODS_MAX = 25
ATTRIBUTES_MAX = 15

LARGE = {
    "AuthStore": "a method for each request of the auth service",
    "Connection": "HTTP/2: the state of a connection and of its flow control",
    "LmdbBackend": "the backend protocol, maintenance, and a handler for each report of its writer",
    "Raft": "the fields of the protocol, which all roles share",
    "Replica": "the lists of observers",
    "Stream": "the calls of its connection, of its session and of its subclasses",
}
"""The classes that exceed one of these numbers, each with the reason."""


def classes() -> list[tuple[Module, ast.ClassDef]]:
    return [
        (module, node)
        for module in modules(*PACKAGES)
        for node in module.nodes
        if isinstance(node, ast.ClassDef)
    ]


def attributes(node: ast.ClassDef) -> set[str]:
    """The attributes that the methods of a class give to `self`."""
    return {
        each.attr
        for each in ast.walk(node)
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)
        if isinstance(each.value, ast.Name) and each.value.id == "self"
    }


def is_large(node: ast.ClassDef) -> bool:
    assert node.end_lineno is not None
    methods = [
        each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    return (
        node.end_lineno - node.lineno >= LINES_MAX
        or len(methods) > METHODS_MAX
        or len(attributes(node)) > ATTRIBUTES_MAX
    )


def test_only_the_listed_classes_are_large() -> None:
    assert {node.name for _, node in classes() if is_large(node)} - LARGE.keys() == set()
