"""The messages between members: their types, their fields, and the answer to each.

| type                 | from > to          | answered by        | when it is sent               |
| -------------------- | ------------------ | ------------------ | ----------------------------- |
| PROPOSE              | member > leader    | -                  | at once                       |
| APPEND               | leader > peer      | APPEND_RESPONSE    | at once, before it is durable |
| APPEND_RESPONSE      | peer > leader      | -                  | after everything is durable   |
| HEARTBEAT            | leader > peer      | HEARTBEAT_RESPONSE | at once                       |
| HEARTBEAT_RESPONSE   | peer > leader      | -                  | at once                       |
| VOTE, PRE_VOTE       | candidate > voter  | *_RESPONSE         | after everything is durable   |
| VOTE_RESPONSE, ...   | voter > candidate  | -                  | after everything is durable   |
| SNAPSHOT             | leader > peer      | APPEND_RESPONSE    | by the snapshot stream        |
| READ_INDEX           | follower > leader  | READ_INDEX_RESPONSE | at once                       |
| TRANSFER_LEADER      | follower > leader  | -                  | at once                       |
| TIMEOUT_NOW          | leader > transferee | -                  | at once                       |

"Everything" is the term, the vote and the entries that the sender has accepted before this message.
The transferee is the member to which a leader hands over.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from esker.raft.core.types import NONE, Entry, Snapshot


class MessageType(IntEnum):
    """The type of a message. Members of different versions exchange these numbers, so add new
    numbers at the end, and never reuse a number.
    """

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


class Message(msgspec.Struct, array_like=True, kw_only=True):
    """One message. A field that a type does not use is 0 or empty.

    term         the term of the sender; 0 on PROPOSE and READ_INDEX, which members forward in any
                 term; on PRE_VOTE and its grant the next term, which has not begun yet
    log_term,    APPEND: the entry before `entries`.  VOTE: the last entry of the candidate.
    index        APPEND_RESPONSE: the index up to which the logs match, or that was refused.
                 READ_INDEX_RESPONSE: the read index.
    commit       APPEND, HEARTBEAT: the commit index of the leader.
                 APPEND_RESPONSE, HEARTBEAT_RESPONSE: the commit index of the responder.
                 A refused vote or pre-vote: the commit index of the responder, with the term of
                 that entry in `log_term`.
    reject_hint  APPEND_RESPONSE that refuses: the greatest index whose term is not above the term
                 of the refused entry; `log_term` has the term at this index
    context      HEARTBEAT and its response: the number of the latest read (`read_queue`).
                 READ_INDEX and its response: the token.  VOTE, PRE_VOTE: 1 when a leader hands
                 over.  TRANSFER_LEADER: the new leader.
    eager        APPEND_RESPONSE, HEARTBEAT_RESPONSE: clients of the responder wait for writes of
                 other clients, so it needs each new commit index at once. The core does not use
                 this field; the driver does (`raft/driver/outbox.py`).
    """

    type: int
    to: int = NONE
    sender: int = NONE
    term: int = 0
    log_term: int = 0
    index: int = 0
    entries: list[Entry] = []
    commit: int = 0
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: int = 0
    context: int = 0
    eager: bool = False
