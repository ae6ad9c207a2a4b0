"""Key-value pairs, events and sort orders, which the store returns just as the API sends them."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec


# This is a gc=False struct because the garbage collector scans every NamedTuple, and a response can
# hold a million pairs.
class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key and its value at one revision. `lease` is 0 if there is none. For a delete, only `key`
    and `mod_revision` are set.
    """

    key: bytes
    value: Annotated[bytes, 5] = b""
    create_revision: Annotated[int, 2] = 0
    mod_revision: int = 0
    version: int = 0
    lease: Annotated[int, 6] = 0


class EventType(IntEnum):
    PUT = 0
    DELETE = 1


class Event(NamedTuple):
    """One change to one key. `prev_kv` is the previous pair, or None if it was not requested or
    the key did not exist.
    """

    type: EventType
    kv: KeyValue
    prev_kv: KeyValue | None = None


class SortOrder(IntEnum):
    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4
