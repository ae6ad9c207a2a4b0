"""Programs for a new interpreter, written as functions so that ruff checks them."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable
from textwrap import dedent


def script(function: Callable[..., None], *arguments: object) -> str:
    """The body of `function` as the source of a module, for `python -c` or for a file.

    The parameters become globals, so the arguments must be literals. The body sees nothing else of
    the test's module, and has to import what it uses.
    """
    values = inspect.signature(function).bind(*arguments).arguments
    (definition,) = ast.parse(dedent(inspect.getsource(function))).body
    assignments = [f"{name} = {value!r}" for name, value in values.items()]
    return "\n".join([*assignments, *map(ast.unparse, definition.body), ""])
