"""The messages that members exchange.

| type               | from > to           | response            | sent                       |
| ------------------ | ------------------- | ------------------- | -------------------------- |
| PROPOSE            | member > leader     | -                   | immediately                |
| APPEND             | leader > peer       | APPEND_RESPONSE     | before the leader's fsync  |
| APPEND_RESPONSE    | peer > leader       | -                   | once everything is durable |
| HEARTBEAT          | leader > peer       | HEARTBEAT_RESPONSE  | immediately                |
| HEARTBEAT_RESPONSE | peer > leader       | -                   | immediately                |
| VOTE, PRE_VOTE     | candidate > voter   | *_RESPONSE          | once everything is durable |
| VOTE_RESPONSE, ... | voter > candidate   | -                   | once everything is durable |
| SNAPSHOT           | leader > peer       | APPEND_RESPONSE     | on a snapshot stream       |
| READ_INDEX         | follower > leader   | READ_INDEX_RESPONSE | immediately                |
| TRANSFER_LEADER    | follower > leader   | -                   | immediately                |
| TIMEOUT_NOW        | leader > transferee | -                   | immediately                |

"Everything" is the term, the vote and the entries that the sender accepted before this message.
"""

from __future__ import annotations

from typing import Final

import msgspec

from esker.raft.core.types import NONE, Entry, Natural, Snapshot

NOTICE: Final = 1
"""Marks an append that only brings a new commit index, and needs no response unless it fails."""


class Message(msgspec.Struct, array_like=True, kw_only=True):
    """One message. Fields that a type does not use are 0 or empty.

    term         the sender's term. 0 on PROPOSE and READ_INDEX, which are forwarded in any term.
                 On PRE_VOTE and its grant: the next term, which has not started yet.
    log_term,    APPEND: the entry preceding `entries`.  VOTE: the candidate's last entry.
    index        APPEND_RESPONSE: the index up to which the logs match, or the rejected index.
                 READ_INDEX_RESPONSE: the read index.  HEARTBEAT: `log_term` is that of `commit`.
                 READ_INDEX: `log_term` is the sender's term, or 0 from an earlier release.
    commit       APPEND, HEARTBEAT: the leader's commit index.
                 APPEND_RESPONSE, HEARTBEAT_RESPONSE: the responder's commit index.
                 A vote or pre-vote rejection: the responder's commit index; `log_term` is its term.
    reject_hint  APPEND_RESPONSE with `reject`: the highest index whose term is at most that of the
                 rejected entry; `log_term` is its term.
    context      HEARTBEAT and its response: the latest read position (`read_queue`).
                 READ_INDEX and its response: the token.  VOTE, PRE_VOTE: 1 during a leadership
                 transfer.  TRANSFER_LEADER: the transferee.  APPEND: NOTICE, or 0.
    eager        APPEND_RESPONSE, HEARTBEAT_RESPONSE: the responder has watchers, so its messages
                 must not be delayed. Only the driver uses this (`raft/driver/outbox.py`).
    """

    type: int
    to: Natural = NONE
    sender: Natural = NONE
    term: Natural = 0
    log_term: Natural = 0
    index: Natural = 0
    entries: list[Entry] = []
    commit: Natural = 0
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: Natural = 0
    context: Natural = 0
    eager: bool = False
