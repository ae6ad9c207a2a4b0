"""Value: the base of the small records on the request path.

Compiled code reads the field of a Struct by name, and builds a NamedTuple in the interpreter. It
does neither for a plain class in a compiled module.
"""

from __future__ import annotations

from mypy_extensions import mypyc_attr


@mypyc_attr(acyclic=True)
class Value:
    """Compares and prints as the attributes that its constructor sets. Both are slow.

    Mark a subclass `acyclic` too, so that the garbage collector ignores it.
    """

    def _fields(self) -> dict[str, object]:
        names = getattr(self, "__mypyc_attrs__", None) or vars(self)
        return {name: getattr(self, name) for name in names}

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Value):
            return False
        return type(other) is type(self) and other._fields() == self._fields()

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        fields = ", ".join([f"{name}={value!r}" for name, value in self._fields().items()])
        return f"{type(self).__name__}({fields})"
