"""Hides secrets in decoded values, so that reports can be pasted into tickets.

Hidden are the data and annotations of Kubernetes Secrets, whole values under keys such as
`/app/secrets/db`, fields with names such as `password`, private keys, and credentials in URLs and
configuration text. Only the first is exact; the others go by naming conventions.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any, NamedTuple

from esker.objects.values import Decoded, decode, text_at

HIDDEN = "<hidden>"

_WORD = (
    r"(?:pass(?:word|wd|phrase)|secret|token|credential"
    r"|(?:api|private|access|secret|signing|encryption)[-_]?key|key-data)s?"
)
_SECRET_NAME = re.compile(rf"(?:{_WORD}|(?<![a-z])(?:pass|pwd))$", re.IGNORECASE).search
_BEARER = re.compile(r"Bearer [\w.~+/=-]++|Basic [\w+/]{12,}+=*").fullmatch
_SECRET_KEY = re.compile(rf"{_WORD}(?:$|[/:.])".encode(), re.IGNORECASE).search
_IN_TEXT = re.compile(
    rf"""({_WORD}\\?["']?(?:,\s?"value"|\n *+value)?[ \t]{{0,8}}[:=][ \t]{{0,8}})"""
    r"""(?:"(?:[^"\\\n]|\\.)*+"?|[|>][-+]?(?:\n++ [^\n]*+)++|[^\s{\[][^\n]*+)"""
    r"|(://[^\s/:@]{0,128}+:)[^\s/@]{1,256}+(?=@)",
    re.IGNORECASE,
)
"""Matches `password: x`, a variable PASSWORD with a `value`, YAML blocks and `://user:x@`."""
_REFERENCES = frozenset(("name", "secretName", "path"))
"""A dict with one of these fields refers to a secret, as a pod's volumes do."""
_SECRET_DATA = frozenset(("data", "stringData"))
_SECRET_METADATA = frozenset(("apiVersion", "kind", "metadata", "type", "immutable"))


class Hidden(NamedTuple):
    """Replaces a secret. It compares like the real value, so that a change is still noticed."""

    shown: str
    real: Any

    def __repr__(self) -> str:
        return self.shown


def hide(key: bytes, decoded: Decoded) -> Any:
    """Return a copy of `decoded.data` in which each secret is a Hidden.

    >>> hide(b"/db", decode(b'{"user": "ann", "password": "x", "url": "pg://ann:x@db"}'))
    {'user': 'ann', 'password': <hidden>, 'url': pg://ann:<hidden>@db}
    """
    data = decoded.data
    # The key of a stored object has names of any kind in it, and its fields say more.
    is_stored = decoded.format == "kubernetes" and ("metadata" in data or data["kind"] == "Secret")
    if is_stored and data["kind"] == "Secret":
        return _hide_secret(data)
    return _hide(data, not is_stored and bool(_SECRET_KEY(key)))


def _hide_secret(data: dict[str, Any]) -> dict[str, Any]:
    """Hide a Kubernetes Secret, which may be embedded in another object."""
    hidden = {name: _hide(value, name not in _SECRET_METADATA) for name, value in data.items()}
    metadata = data.get("metadata")
    if isinstance(metadata, dict) and "annotations" in metadata:
        # `kubectl apply` and other tools keep a copy of the whole object in an annotation.
        hidden["metadata"]["annotations"] = _hide(metadata["annotations"], True)
    return hidden


def is_secret(key: bytes, value: bytes) -> bool:
    """Return whether any part of a value would be hidden."""
    decoded = decode(value)
    return bool(hide(key, decoded) != decoded.data)


def _hide(data: Any, everything: bool, parent: str = "") -> Any:
    if isinstance(data, dict):
        if not everything and data.get("kind") == "Secret" and _SECRET_DATA & data.keys():
            return _hide_secret(data)
        return {
            name: _hide(value, everything or _is_secret_field(data, name, parent), name)
            for name, value in data.items()
        }
    if isinstance(data, list):
        return [
            _hide(item, everything or _is_secret_flag(before), parent)
            for before, item in pairwise([None, *data])
        ]
    if everything:
        return Hidden(HIDDEN, data)
    if isinstance(data, bytes):
        return Hidden(HIDDEN, data) if b"PRIVATE KEY-----" in data else data
    if isinstance(data, str):
        is_whole = "PRIVATE KEY-----" in data or _BEARER(data)
        shown = HIDDEN if is_whole else _IN_TEXT.sub(rf"\1\2{HIDDEN}", data)
        return data if shown == data else Hidden(shown, data)
    return data


def _is_secret_flag(item: Any) -> bool:
    """Return whether the next item of a command line is a secret, as after `--password`."""
    is_flag = isinstance(item, str) and item.startswith("--") and "=" not in item
    return is_flag and bool(_SECRET_NAME(item[-32:]))


def _is_secret_field(fields: dict[str, Any], name: str, parent: str) -> bool:
    value = fields[name]
    first = value[0] if isinstance(value, list) and value else value
    if isinstance(first, bool) or (isinstance(first, dict) and _REFERENCES & first.keys()):
        return False
    if name == "value":  # An environment variable.
        name = text_at(fields, "name")
    return bool(_SECRET_NAME(name[-32:])) or (name == "key" and "auth" in parent)
