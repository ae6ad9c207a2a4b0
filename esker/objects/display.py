"""Formats values for people."""

from __future__ import annotations

import base64
import json
import re
from typing import Any

from esker.objects.limits import printable_text
from esker.objects.secrets import hide
from esker.objects.values import decode

LEAF_LENGTH_MAX = 120


def render(value: bytes, *, reveal: bool = False) -> str:
    """Return a Kubernetes object as YAML, JSON indented, text as it is, or else a description.

    Contents are hidden unless `reveal` is set. `managedFields` is left out, as kubectl does.

    >>> print(render(b'{"apiVersion": "v1", "kind": "Secret", "data": {"a": "eA=="}}'))
    apiVersion: v1
    kind: Secret
    data:
      a: <4 bytes>
    """
    decoded = decode(value)
    if decoded.format in ("encrypted", "binary"):
        return f"<{decoded.format}, {len(value):,} bytes>"
    data = _plain(decoded.data if reveal else hide(decoded.data, is_object=decoded.is_object))
    if decoded.format == "text":
        return _escaped(str(data))
    if decoded.format == "json":
        return _escaped(json.dumps(data, indent=2, ensure_ascii=False))
    import yaml  # Importing it takes 15 ms, and most commands do not need it.

    if isinstance(data.get("metadata"), dict):
        data["metadata"].pop("managedFields", None)
    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    return yaml.dump(data, Dumper=dumper, sort_keys=False, allow_unicode=True, width=120).rstrip()


def leaf_text(leaf: Any) -> str:
    """Return a field's value as one short line that is safe to print on a terminal."""
    plain = _plain(leaf)
    text = plain if isinstance(plain, str) and plain else json.dumps(plain)
    return one_line(text, LEAF_LENGTH_MAX)


def one_line(text: str, length_max: int) -> str:
    """Shorten text and escape its control characters.

    >>> one_line("a\\nbcdef", 4)
    'a\\\\nbc...'
    """
    short = text if len(text) <= length_max else text[:length_max] + "..."
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in short)


def _escaped(text: str) -> str:
    """Escape the C1 control characters, which JSON allows and some terminals obey."""
    return re.sub(r"[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text)


def _plain(data: Any) -> Any:
    """Replace what JSON cannot represent. Bytes become text if they are text, or else base64."""
    if isinstance(data, dict):
        return {name: _plain(value) for name, value in data.items()}
    if isinstance(data, list):
        return [_plain(item) for item in data]
    if isinstance(data, bytes):
        return printable_text(data) or base64.b64encode(data).decode()
    return data
