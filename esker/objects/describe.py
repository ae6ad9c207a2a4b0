"""What the web console shows for a value, or for the revisions of a key."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from esker.objects.changes import compare
from esker.objects.display import render


def describe(values: Sequence[bytes], reveal: bool) -> list[dict[str, Any]]:
    """Describe a single value (`text`), or else how each value differs from the next, older one
    (the fields of a Comparison).

    >>> describe([b"password=x"], False)
    [{'text': '<10 bytes>'}]
    """
    if len(values) == 1:
        return [{"text": render(values[0], reveal=reveal)}]
    return [compare(before, after, reveal=reveal)._asdict() for after, before in pairwise(values)]
