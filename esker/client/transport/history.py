"""Notices that a cluster's history was replaced, as by a restore.

esker gets a new cluster ID then, but etcd usually keeps its own, and may have passed the old
revision by the time that a client is back. So the client also remembers the Raft term, which a
restore resets, and the newest pair that it has seen or written, which it reads again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import attrgetter

from esker.client.errors import Rejected, Restored
from esker.protocol.kv import EventType, KeyValue
from esker.protocol.messages import (
    PutRequest,
    RangeRequest,
    RangeResponse,
    Response,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)

_mod_revision = attrgetter("mod_revision")


class History:
    """What one client has seen of its cluster, in linearizable responses.

    - `epoch`: how often the history was found to be replaced. `observers` are called each time.
    - `revision`, `_abandoned`: the highest revision of this epoch, and of the one before.
    - `_newest`: the pair with the highest revision. `_is_deleted`: it is that of a delete event.
    - `_key`: a key that the user may read, for asking the cluster for its revision.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.observers: dict[Callable[[], object], None] = {}
        self._cluster_id = self.revision = self._abandoned = self._term = 0
        self._newest: KeyValue | None = None
        self._is_deleted = False
        self._key = b"\0"
        self._reason = ""

    def check(self, epoch: int) -> None:
        """Raise Restored unless `epoch` is the current one."""
        if epoch != self.epoch:
            raise Restored(self.problem)

    def epoch_of(self, revision: int) -> int:
        """Guess which history a caller's `revision` is from: the previous one, if only that has
        reached it.
        """
        return self.epoch - 1 if self.revision < revision <= self._abandoned else self.epoch

    @property
    def problem(self) -> str:
        return f"the cluster was restored or replaced: {self._reason}"

    def note_readable(self, key: bytes) -> None:
        self._key = key or b"\0"

    def note(self, response: object, request: object = None) -> None:
        if not isinstance(response, Response) or not response.header.cluster_id:
            return
        header, is_deleted = response.header, False
        if self._cluster_id not in (0, header.cluster_id):
            self._replace(f"its ID was {self._cluster_id:x}, and is {header.cluster_id:x}")
        self._cluster_id = header.cluster_id
        self.revision = max(self.revision, header.revision)
        if isinstance(response, RangeResponse):
            # Other responses can come from a member that has raised its term in isolation.
            self._term = max(self._term, header.raft_term)
            if not (pairs := response.kvs):
                return
            pair = pairs[0] if len(pairs) == 1 else max(pairs, key=_mod_revision)
            self._key = pair.key
        elif isinstance(response, WatchResponse) and response.events:
            kind, pair, _ = response.events[-1]
            self._key, is_deleted = pair.key, kind is EventType.DELETE
        elif put := _put_in(request, response):
            pair = KeyValue(put.key, put.value, 0, header.revision)
        else:
            return
        if self._newest is None or pair.mod_revision >= self._newest.mod_revision:
            self._newest, self._is_deleted = pair, is_deleted

    async def verify(self, read: Callable[[RangeRequest], Awaitable[RangeResponse]]) -> None:
        """Find out whether the cluster still has what was seen. Raises what `read` does, except for
        a rejection, which proves nothing: the revision may be compacted, or the key forbidden.
        """
        epoch, cluster_id, seen, newest = self.epoch, self._cluster_id, self.revision, self._newest
        if not seen:
            return
        term, is_deleted, reason = self._term, self._is_deleted, ""
        with suppress(Rejected):
            now = (await read(RangeRequest(self._key, count_only=True))).header
            if now.cluster_id != cluster_id:
                reason = f"its ID was {cluster_id:x}, and is {now.cluster_id:x}"
            elif now.revision < seen:
                reason = f"its revision fell from {seen} to {now.revision}"
            elif now.raft_term < term:
                reason = f"its term fell from {term} to {now.raft_term}"
            elif newest is not None:
                revision = newest.mod_revision
                then = await read(RangeRequest(newest.key, revision=revision))
                if bool(then.kvs) if is_deleted else not _has(then, newest):
                    reason = f"its revision {revision} is not the one that this client has seen"
        if reason and epoch == self.epoch:  # Otherwise a concurrent call has noticed first.
            self._replace(reason)

    def _replace(self, reason: str) -> None:
        self.epoch += 1
        self._abandoned = self.revision
        self._cluster_id = self.revision = self._term = 0
        self._newest, self._reason = None, reason
        for observer in list(self.observers):
            observer()


def _put_in(request: object, response: Response) -> PutRequest | None:
    """Return a put that a request has executed, if it has one outside of nested transactions."""
    if isinstance(request, TxnRequest) and isinstance(response, TxnResponse):
        executed = request.success if response.succeeded else request.failure
        return next((each.request_put for each in executed if each.request_put), None)
    return request if isinstance(request, PutRequest) else None


def _has(found: RangeResponse, seen: KeyValue) -> bool:
    if not found.kvs:
        return False
    pair = found.kvs[0]
    # A pair may have been read without its value, and the version of a put is unknown.
    is_alike = seen.value in (b"", pair.value) and seen.version in (0, pair.version)
    return is_alike and seen.mod_revision == pair.mod_revision
