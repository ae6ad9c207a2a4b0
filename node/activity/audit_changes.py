"""The audit log's lines about revisions: which keys each one has changed, and why.

The lines about calls (`audit.py`) cannot say that. They miss a lease that expires, the keys inside
a range, and a write that is applied after its call has ended. So every member also logs every
revision as it applies it, and the member that took the call adds the client. Revisions are
consecutive, which lets `eskerctl audit` tell whether any line is missing.

A restore begins another history, whose revisions may repeat. Each line therefore has the cluster's
origin, and a line without changes notes the revision at a start, after a snapshot, and whenever a
term begins.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

import msgspec

from esker.mvcc.pairs import StoredEvent
from esker.mvcc.store import Store
from esker.mvcc.txn import WriteTxn
from esker.node.activity.audit import user_text
from esker.node.activity.audit_file import AuditFile
from esker.node.activity.call_log import Call, Fields
from esker.node.api.audit_keys import as_unique_text
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.requests import CLUSTER, decode, identity_of, request_id_of, type_of
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import Relay
from esker.protocol import messages as m

log = logging.getLogger("esker.audit")

LINE_CHARACTERS: Final = 3000
"""A revision with more keys gets several lines, because journald splits a long one."""
_CHANGE_CHARACTERS: Final = 14
_LINES_PER_SLICE: Final = 16
_WAIT_SECONDS: Final = 0.02
_WAITING_REVISIONS_MAX: Final = 16
"""Large revisions wait for the file's thread. Each holds its changes, so only a few may."""

_CAUSES: Final[dict[object, str]] = {
    m.PutRequest: "put",
    m.DeleteRangeRequest: "delete",
    m.TxnRequest: "txn",
    m.LeaseRevokeRequest: "revoke",
    LeaseExpireRequest: "expiry",
}
_encode: Final = msgspec.json.Encoder().encode


class ChangeAudit:
    """`member` is this member's name.

    `_unfinished` has the remaining lines of large revisions, which are written in slices.
    """

    def __init__(self, file: AuditFile, member: str, replica: Replica) -> None:
        self._file = file
        self._member = member
        self._replica = replica
        self._unfinished: dict[int, Iterator[None]] = {}
        self._follow(replica.store)
        replica.store_observers.append(self._follow)
        replica.term_observers.append(lambda _term: self._note_revision())

    def finish(self) -> None:
        """Call this when the member stops."""
        for steps in list(self._unfinished.values()):
            for _ in steps:
                while self._file.is_catching_up:
                    time.sleep(_WAIT_SECONDS)

    def _follow(self, store: Store) -> None:
        store.write_observers.append(self._write_ended)
        if store.current_rev > 1:  # A new member knows no origin until it has a snapshot.
            self._note_revision()

    def _note_revision(self) -> None:
        self._file.add(_encode(self._new_line(self._replica.store.current_rev)) + b"\n")

    def _write_slice(self, steps: Iterator[None]) -> None:
        """Write the next lines of a revision, and schedule the rest."""
        for _ in steps:
            asyncio.get_running_loop().call_soon(self._resume, steps)
            return

    def _resume(self, steps: Iterator[None]) -> None:
        if self._file.is_catching_up and len(self._unfinished) <= _WAITING_REVISIONS_MAX:
            asyncio.get_running_loop().call_later(_WAIT_SECONDS, self._resume, steps)
        else:
            self._write_slice(steps)

    def _write_ended(self, txn: WriteTxn) -> None:
        try:
            line = self._describe(txn.revision, self._replica.applier.entry_data)
            steps = self._write_parts(line, txn.changes, txn.revision)
            self._unfinished[txn.revision] = steps
            self._write_slice(steps)
        except Exception:  # It would stop every member, and again at each start.
            log.exception("could not log revision %d", txn.revision)

    def _new_line(self, revision: int) -> Fields:
        return {
            "time": datetime.now(UTC),
            "member": self._member,
            "history": f"{self._replica.applier.members.origin:x}",
            "revision": revision,
        }

    def _describe(self, revision: int, entry: bytes) -> Fields:
        line, proposal = self._new_line(revision), request_id_of(entry)
        kind = type_of(entry)
        line["proposal"] = f"{proposal:x}"
        line["cause"] = _CAUSES[kind]
        if kind is m.LeaseRevokeRequest or kind is LeaseExpireRequest:
            line["lease"] = f"{getattr(decode(entry)[1], 'ID', 0):x}"
        call = self._replica.proposals.call_of(proposal)
        if isinstance(call, Relay):
            call = call.call
        if isinstance(call, Call):
            line["user"] = user_text(call.user)
            line["client"] = call.account.peer
        elif (identity := identity_of(entry)) is not None and identity != CLUSTER:
            line["user"] = user_text(identity.user)
        return line

    def _write_parts(
        self, line: Fields, changes: list[StoredEvent], revision: int
    ) -> Iterator[None]:
        start = lines = 0
        while start < len(changes):
            pairs = _pairs_of_one_line(changes, start)
            if len(pairs) < len(changes):
                line["part"] = [start, len(changes)]
            line["changes"] = pairs
            self._file.add(_encode(line) + b"\n")
            start += len(pairs)
            lines += 1
            if lines % _LINES_PER_SLICE == 0:
                yield
        del self._unfinished[revision]


def _pairs_of_one_line(changes: list[StoredEvent], start: int) -> list[list[str]]:
    pairs: list[list[str]] = []
    characters = 0
    while start + len(pairs) < len(changes) and characters < LINE_CHARACTERS:
        pairs.append(_as_pair(changes[start + len(pairs)]))
        characters += len(pairs[-1][1]) + _CHANGE_CHARACTERS
    return pairs


def _as_pair(change: StoredEvent) -> list[str]:
    return ["delete" if change.row is None else "put", as_unique_text(change.key)]
