"""The core's enumerations. They are apart from its Structs, so that they can be compiled."""

from __future__ import annotations

from enum import IntEnum


class EntryType(IntEnum):
    """The kind of data in an entry."""

    NORMAL = 0
    CONF_CHANGE = 1


class Role(IntEnum):
    """The role of a member in its term."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class MessageType(IntEnum):
    """These numbers are part of the wire format: add new ones at the end, and never reuse one."""

    PROPOSE = 1
    APPEND = 2
    APPEND_RESPONSE = 3
    HEARTBEAT = 4
    HEARTBEAT_RESPONSE = 5
    VOTE = 6
    VOTE_RESPONSE = 7
    PRE_VOTE = 8
    PRE_VOTE_RESPONSE = 9
    SNAPSHOT = 10
    READ_INDEX = 11
    READ_INDEX_RESPONSE = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
