"""Decodes CBOR as Kubernetes stores it for custom resources (KEP-4222)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from esker.objects.limits import DEPTH_MAX, Malformed, check_size

CBOR_MAGIC = b"\xd9\xd9\xf7"
"""The tag for self-described CBOR (RFC 8949, section 3.4.6)."""


class _IgnoreTags(dict[int, Any]):
    """Replaces every tag with its content. By default, cbor2 would compile regular expressions and
    build cyclic structures for whoever wrote the value.
    """

    def __missing__(self, _tag: int) -> Callable[[Any, bool], Any]:
        return lambda content, _immutable: content


def parse_cbor(value: bytes) -> Any:
    r"""Parse a map or an array into what its JSON form would give. Raises Malformed.

    >>> parse_cbor(CBOR_MAGIC + b"\xa1DkindCPod")
    {'kind': 'Pod'}
    """
    import cbor2  # Few databases need it.

    try:
        data = cbor2.loads(
            value.removeprefix(CBOR_MAGIC),
            semantic_decoders=_IgnoreTags(),
            max_depth=DEPTH_MAX,
            strict_hashable_types=True,
        )
    except cbor2.CBORError as error:
        raise Malformed from error
    if not isinstance(data, dict | list):
        raise Malformed
    check_size(data, value)
    return _as_json(data)


def _as_json(data: Any) -> Any:
    """Kubernetes writes all strings as byte strings, because Go's need not be UTF-8."""
    if isinstance(data, dict):
        return {_as_json(name): _as_json(item) for name, item in data.items()}
    if isinstance(data, list):
        return [_as_json(item) for item in data]
    if isinstance(data, bytes):
        return data.decode(errors="backslashreplace")
    if data is None or isinstance(data, str | int | float):
        return data
    raise Malformed
