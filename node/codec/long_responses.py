"""Detects responses that would block the event loop if encoded in one go, and slices them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from esker.mvcc.pairs import bytes_of
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES
from esker.protocol.messages import (
    AuthRoleGetResponse,
    AuthRoleListResponse,
    AuthUserGetResponse,
    AuthUserListResponse,
    LeaseLeasesResponse,
    LeaseTimeToLiveResponse,
    PutResponse,
    RangeResponse,
    TxnResponse,
)

LISTS: Final[dict[type, str]] = {
    LeaseLeasesResponse: "leases",
    LeaseTimeToLiveResponse: "keys",
    AuthUserListResponse: "users",
    AuthUserGetResponse: "roles",
    AuthRoleListResponse: "roles",
    AuthRoleGetResponse: "perm",
}
"""Responses with an unbounded list of something other than key-values, and that field's name. The
list must be the last field.
"""
ITEMS_IN_SLICE: Final = 10_000
"""The number of list items per slice. Encoding them takes 1 to 10 ms."""


def kv_lists(response: Any) -> list[tuple[Any, str]]:
    """Return (message, field name) for each non-empty list of key-values in `response`."""
    if isinstance(response, TxnResponse):
        return [found for op in response.responses for found in kv_lists(op)]
    name = "kvs" if isinstance(response, RangeResponse) else "prev_kvs"
    return [(response, name)] if getattr(response, name, None) else []


def is_long(response: Any) -> bool:
    if isinstance(response, RangeResponse) and len(response.kvs) < 2:
        return False  # Most reads are for a single key.
    if isinstance(response, PutResponse):
        return False
    if isinstance(response, TxnResponse) and len(response.responses) == 1:
        return is_long(response.responses[0])
    lists = [getattr(message, name) for message, name in kv_lists(response)]
    count = sum(map(len, lists))
    return count > 1 and (
        count * PAIR_BYTES > SLICE_BYTES or sum(map(bytes_of, lists)) > SLICE_BYTES
    )


def has_long_list(response: Any) -> bool:
    return len(getattr(response, LISTS[type(response)])) > ITEMS_IN_SLICE


def list_slices(response: Any) -> Iterator[Any]:
    """Yield `response` with its long list emptied, then once per slice. It is modified in place."""
    name = LISTS[type(response)]
    items = getattr(response, name)
    setattr(response, name, [])
    yield response
    for start in range(0, len(items), ITEMS_IN_SLICE):
        setattr(response, name, items[start : start + ITEMS_IN_SLICE])
        yield response
