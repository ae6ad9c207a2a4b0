"""What the web console shows for a value, or for the revisions of a key."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from esker.objects.changes import compare
from esker.objects.display import render
from esker.objects.secrets import is_secret
from esker.objects.values import decode


def describe(key: bytes, values: Sequence[bytes], reveal: bool) -> list[dict[str, Any]]:
    """Describe a single value (`text`), or else how each value differs from the next, older one
    (the fields of a Comparison).

    Every item also says whether a value holds a `secret`, and whether the values are `plain`: they
    need no decoding and nothing in them must be hidden, so the console can show them as they are.

    >>> describe(b"db", [b"password=x"], False)
    [{'secret': True, 'plain': False, 'text': 'password=<hidden>'}]
    """
    secret = {value: is_secret(key, value) for value in values}
    encoded = {value: decode(value).format in ("kubernetes", "encrypted") for value in values}

    def flags(*shown: bytes) -> dict[str, Any]:
        return {
            "secret": any(secret[each] for each in shown),
            "plain": not any(encoded[each] or (secret[each] and not reveal) for each in shown),
        }

    if len(values) == 1:
        return [flags(*values) | {"text": render(key, values[0], reveal=reveal)}]
    return [
        flags(before, after) | compare(key, before, after, reveal=reveal)._asdict()
        for after, before in pairwise(values)
    ]
