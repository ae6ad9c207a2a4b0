"""Which build is running. This module is compiled together with the hot ones."""

from types import FunctionType


def build_name() -> str:
    function: object = build_name
    return "interpreted" if isinstance(function, FunctionType) else "compiled"
