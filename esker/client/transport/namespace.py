"""Confines a client to a prefix: it is added to the keys of requests, and cut from responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec.structs import replace

from esker.client.op import key_range
from esker.protocol.kv import Event, KeyValue
from esker.protocol.messages import ApiMessage, LeaseTimeToLiveResponse, WatchCreateRequest
from esker.protocol.rpcs import Rpc

Message = TypeVar("Message")

_SERVICES = ("KV/", "Watch/", "Lease/", "Lock/", "Election/")
"""The others administer the whole cluster, so their keys, as in a permission, are absolute."""
_KEY_FIELDS = ("key", "name", "range_end")


def qualified(namespace: bytes, rpc: Rpc[Any, Any], request: Message) -> Message:
    """An empty key stays empty, for the member to reject.

    >>> from esker.client import op, rpcs
    >>> qualified(b"shop/", rpcs.RANGE, op.get("a", b"\\0")).range_end
    b'shop0'
    """
    if not rpc.name.startswith(_SERVICES):
        return request

    def qualify(message: ApiMessage, field: str, key: bytes) -> bytes:
        if field == "range_end":
            return key_range(namespace, prefix=True)[1] if key == b"\0" else key and namespace + key
        if isinstance(message, WatchCreateRequest):
            key = key or b"\0"  # As the member would have it.
        return key and namespace + key

    result: Message = _mapped(request, qualify)
    return result


def relative(namespace: bytes, rpc: Rpc[Any, Any], response: Message) -> Message:
    if not rpc.name.startswith(_SERVICES):
        return response
    if isinstance(response, LeaseTimeToLiveResponse):
        inside = [key for key in response.keys if key.startswith(namespace)]
        return replace(response, keys=[key.removeprefix(namespace) for key in inside])
    result: Message = _mapped(response, lambda _message, _field, key: key.removeprefix(namespace))
    return result


def _mapped(value: Any, change: Callable[[Any, str, bytes], bytes]) -> Any:
    """Copy a message, with `change` applied to each of its keys."""
    if isinstance(value, KeyValue):
        return replace(value, key=change(value, "key", value.key))
    if isinstance(value, Event):
        return Event(value.type, _mapped(value.kv, change), _mapped(value.prev_kv, change))
    if isinstance(value, list | tuple):
        return [_mapped(each, change) for each in value]
    if not isinstance(value, ApiMessage):
        return value
    changed = {}
    for field in value.__struct_fields__:
        inner = getattr(value, field)
        if field in _KEY_FIELDS:
            changed[field] = change(value, field, inner)
        elif inner:
            changed[field] = _mapped(inner, change)
    return replace(value, **changed)
