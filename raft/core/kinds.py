"""The core's enumerations. Those that are decoded from the wire are plain integers."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class EntryType:
    """The kind of data in an entry."""

    NORMAL: Final = 0
    CONF_CHANGE: Final = 1


class Role(IntEnum):
    """The role of a member in its term."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class MessageType:
    """These numbers are part of the wire format: add new ones at the end, and never reuse one."""

    PROPOSE: Final = 1
    APPEND: Final = 2
    APPEND_RESPONSE: Final = 3
    HEARTBEAT: Final = 4
    HEARTBEAT_RESPONSE: Final = 5
    VOTE: Final = 6
    VOTE_RESPONSE: Final = 7
    PRE_VOTE: Final = 8
    PRE_VOTE_RESPONSE: Final = 9
    SNAPSHOT: Final = 10
    READ_INDEX: Final = 11
    READ_INDEX_RESPONSE: Final = 12
    TRANSFER_LEADER: Final = 13
    TIMEOUT_NOW: Final = 14
