"""Finds the responses that take long to encode, because they have very many pairs or large values,
or another very long list.

A pair is a key with its value. The codecs encode such responses in slices.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from esker.mvcc import kv
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES
from esker.node.api.messages import (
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

LISTS: dict[type, str] = {
    LeaseLeasesResponse: "leases",
    LeaseTimeToLiveResponse: "keys",
    AuthUserListResponse: "users",
    AuthUserGetResponse: "roles",
    AuthRoleListResponse: "roles",
    AuthRoleGetResponse: "perm",
}
"""The responses that may have a very long list of something else than pairs, and the name of that
field. It is the last field of the response, in JSON and in protobuf.
"""
ITEMS_IN_SLICE = 10_000
"""The number of list items in one slice. To encode so many takes 1 to 5 ms."""


def lists_of_pairs(response: Any) -> list[tuple[Any, str]]:
    """Return the lists of pairs in `response`. Each list is given as the message that holds it
    and the name of its field.
    """
    if isinstance(response, TxnResponse):
        return [found for each in response.responses for found in lists_of_pairs(each)]
    name = "kvs" if isinstance(response, RangeResponse) else "prev_kvs"
    return [(response, name)] if getattr(response, name, None) else []


def is_long(response: Any) -> bool:
    if isinstance(response, RangeResponse) and len(response.kvs) < 2:
        return False  # Most reads are for a single key.
    if isinstance(response, PutResponse):
        return False
    if isinstance(response, TxnResponse) and len(response.responses) == 1:
        return is_long(response.responses[0])
    lists = [getattr(*place) for place in lists_of_pairs(response)]
    return sum(map(len, lists)) > 1 and sum(map(kv.bytes_of, lists)) > SLICE_BYTES


def take_slice(pairs: list[kv.KeyValue]) -> list[kv.KeyValue]:
    """Remove the next slice from a list, and return it. The list is reversed, so the slice is at
    its end.
    """
    part: list[kv.KeyValue] = []
    size = 0
    while pairs and size < SLICE_BYTES:
        part.append(pairs.pop())
        size += PAIR_BYTES + len(part[-1].value)
    return part


def has_long_list(response: Any) -> bool:
    return len(getattr(response, LISTS[type(response)])) > ITEMS_IN_SLICE


def cut_list(response: Any) -> Iterator[Any]:
    """Yield the response without its long list, and then once with each slice of the list. It is
    always the same object.
    """
    name = LISTS[type(response)]
    items = getattr(response, name)
    setattr(response, name, [])
    yield response
    for start in range(0, len(items), ITEMS_IN_SLICE):
        setattr(response, name, items[start : start + ITEMS_IN_SLICE])
        yield response
