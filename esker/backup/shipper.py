"""Watches all keys and writes a change file every second.

Each round starts with a linearizable read, which tells the cluster's current revision. That shows
whether the watch is up to date, and exposes a member that has been cut off from the others.

A new watch starts at the last revision that the backup already has, and must return the same
changes for it. If not, or if that revision is compacted, a new generation begins.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from itertools import cycle, groupby
from typing import NoReturn

import msgspec

from esker.backup.destination import Destination
from esker.backup.errors import BadBackupFile, DestinationError
from esker.backup.files import (
    CHANGES,
    SNAPSHOTS,
    Change,
    Changes,
    cluster_of,
    fetch_changes,
    list_files,
    list_generations,
    new_generation,
    pack_changes,
    unpack_changes,
)
from esker.backup.status import Source, Status
from esker.client import (
    BlockingCall,
    BlockingClient,
    Compacted,
    Error,
    Event,
    EventType,
    KeyValue,
    Unavailable,
    op,
    rpcs,
)
from esker.client.retry import pauses
from esker.node.api.messages import (
    LeaseTimeToLiveRequest,
    RangeRequest,
    ResponseHeader,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from esker.node.codec.protobuf import writer

log = logging.getLogger(__name__)

ROUND_SECONDS = 1.0
IDLE_SECONDS = 10.0
"""An idle cluster gets an empty change file this often, to record that nothing was written."""
STALE_SECONDS = 5.0
"""A round that takes this long, as when the process is suspended, says nothing about the time."""
FILE_BYTES = 4 << 20
"""A round ends early once it has this much, before compression."""
BACKLOG_BYTES = 64 << 20
"""Compressed files kept while the destination fails. Beyond that, the watch is left waiting."""
LOOKUP_SECONDS = 0.25
"""The time per round for asking the TTLs of new leases."""
KNOWN_LEASES_MAX = 100_000

_Stream = BlockingCall[WatchRequest, WatchResponse]
_encode_pair = writer(KeyValue)


class HistoryBroken(Exception):
    """The cluster cannot be shown to continue the generation. The message says why."""


@dataclass
class _Chain:
    """The end of a generation. `pending` is the next file, and is updated as changes arrive."""

    generation: str
    pending: Changes
    sealed_at: float = 0.0
    known_leases: set[int] = field(default_factory=set)


class Shipper:
    """Not thread-safe. Other threads read `status`."""

    def __init__(self, client: BlockingClient, destination: Destination, status: Status) -> None:
        self._client, self._destination, self._status = client, destination, status
        self._chain: _Chain | None = None
        self._backlog: deque[tuple[str, bytes]] = deque()
        self._next_upload = 0.0
        self._compacted = 0

    def run(self) -> NoReturn:
        """Run until interrupted. Raises Error if the cluster rejects the first attempt.

        The client's own watch would resume without looking, so this loop moves between members.
        """
        backoff = pauses()
        for endpoint in cycle(self._client.endpoints):
            rounds = self._status.rounds
            try:
                self._follow(self._client.at(endpoint), endpoint)
            except HistoryBroken as error:
                log.warning("starting a new generation: %s", error)
                self._status.generations += 1
                self._chain = None
            except Error as error:
                if not isinstance(error, Unavailable) and not self._status.started:
                    raise
                self._status.failed("cluster", str(error))
            except DestinationError as error:
                self._status.failed("destination", str(error))
            finally:
                self._status.source = None
                self._upload()
            if self._status.rounds > rounds + 1:
                backoff = pauses()
            time.sleep(next(backoff))
        raise AssertionError("there are no endpoints")

    def _follow(self, member: BlockingClient, endpoint: str) -> NoReturn:
        self._compacted = 0
        header = self._probe(member)
        if not self._status.started:
            self._chain = self._resume(header.cluster_id)
            self._status.started = True
        chain = self._chain = self._chain or _new_chain(header)
        _check_header(chain, header)
        create = WatchCreateRequest(*op.key_range("", prefix=True), chain.pending.last)
        try:
            with member.open(rpcs.WATCH, WatchRequest(create)) as stream:
                log.info("watching %s from revision %d", endpoint, chain.pending.last)
                watch, source = _Watch(stream, chain.pending), Source(chain.generation, endpoint)
                self._ship(member, chain, watch, source, header)
        except Compacted as error:
            raise HistoryBroken(
                f"the backup is at revision {chain.pending.last}, but the history up to"
                f" {error.compact_revision} has been compacted"
            ) from error

    def _ship(
        self,
        member: BlockingClient,
        chain: _Chain,
        watch: _Watch,
        source: Source,
        header: ResponseHeader,
    ) -> NoReturn:
        """Run one round after another."""
        deadline = time.monotonic()
        while True:
            probed_at = time.time()
            try:
                watch.receive(deadline, header.revision)
                self._look_up_leases(member, chain)
            finally:
                current = self._seal(chain, header.revision, probed_at)
            deadline = time.monotonic() + ROUND_SECONDS
            self._upload()
            if current:
                self._status.confirm(source, chain.pending.last, stored=not self._backlog)
            while sum(len(data) for _, data in self._backlog) > BACKLOG_BYTES:
                time.sleep(ROUND_SECONDS)
                self._upload()
            header = self._probe(member)
            _check_header(chain, header)

    def _resume(self, cluster_id: int) -> _Chain | None:
        """Return the end of this cluster's newest generation, if the destination has one."""
        ends = [
            (file.time, name, file)
            for name in list_generations(self._destination)
            if cluster_of(name) == cluster_id
            and (file := max(list_files(self._destination, name, CHANGES), default=None))
        ]
        if not ends:
            return None
        _, generation, file = max(ends)
        try:
            last = unpack_changes(file, fetch_changes(self._destination, file))
        except BadBackupFile as error:
            log.warning("starting a new generation: %s", error)
            return None
        log.info("continuing generation %s", generation)
        # Otherwise a process that dies before every snapshot would always report a fresh backup.
        restorable = any(list_files(self._destination, generation, SNAPSHOTS))
        since = file if restorable else min(list_files(self._destination, generation, CHANGES))
        self._status.backed_up_at = since.time
        pending = Changes(
            after=last.last, last=last.last, term=last.term, anchor=last.anchor, previous=file.name
        )
        return _Chain(generation, pending)

    def _probe(self, member: BlockingClient) -> ResponseHeader:
        """Return the header of a linearizable read, and update `_compacted`."""
        while True:
            request = RangeRequest(b"\0", count_only=True, revision=self._compacted or 1)
            try:
                return member.call(rpcs.RANGE, request).header
            except Compacted:
                self._compacted = _compact_revision(member)

    def _look_up_leases(self, member: BlockingClient, chain: _Chain) -> None:
        """Record the TTLs of new leases, which events do not include, while time permits."""
        deadline = time.monotonic() + LOOKUP_SECONDS
        if len(chain.known_leases) > KNOWN_LEASES_MAX:
            chain.known_leases.clear()
        for lease in {change.lease for change in chain.pending.changes} - chain.known_leases - {0}:
            if time.monotonic() > deadline:
                break
            request = LeaseTimeToLiveRequest(lease)
            if ttl := member.call(rpcs.LEASE_TIME_TO_LIVE, request).grantedTTL:
                chain.pending.ttls[lease] = ttl
                chain.known_leases.add(lease)

    def _seal(self, chain: _Chain, revision: int, probed_at: float) -> bool:
        """Move the pending changes to the backlog. Return whether they are up to date, given that
        the cluster was at `revision` at the time `probed_at`.
        """
        pending, now = chain.pending, time.time()
        current = pending.last >= revision and now - probed_at < STALE_SECONDS
        idle = current and abs(now - chain.sealed_at) >= IDLE_SECONDS
        if pending.changes or idle:
            pending.compacted = self._compacted
            pending.snapshot = self._status.snapshot_name(chain.generation)
            name, data = pack_changes(chain.generation, pending, now, late=not current)
            self._backlog.append((name, data))
            if pending.changes:
                pending.previous = name
            pending.after, pending.changes, pending.ttls = pending.last, [], {}
            chain.sealed_at = now
        return current

    def _upload(self) -> None:
        """Upload the backlog in order. After a failure, leave most of the time to the watch."""
        while self._backlog and (started := time.monotonic()) >= self._next_upload:
            name, data = self._backlog[0]
            try:
                self._destination.write(name, BytesIO(data))
            except DestinationError as error:
                self._status.failed("destination", str(error))
                self._next_upload = time.monotonic() + (time.monotonic() - started)
                return
            self._backlog.popleft()
            self._status.recovered("destination")


def _new_chain(header: ResponseHeader) -> _Chain:
    generation = new_generation(header.cluster_id, time.time())
    log.info("started generation %s", generation)
    return _Chain(generation, Changes(after=header.revision, last=header.revision))


def _check_header(chain: _Chain, header: ResponseHeader) -> None:
    """Raise HistoryBroken unless a linearizable read's header fits the generation.

    etcd keeps its cluster ID when it is restored with the same members and token.
    """
    pending, term = chain.pending, header.raft_term
    if header.cluster_id != cluster_of(chain.generation):
        raise HistoryBroken("the cluster ID has changed")
    if header.revision < pending.last or term < pending.term:
        raise HistoryBroken("the cluster has gone back in time, so it was restored")
    pending.term = term


def _compact_revision(member: BlockingClient) -> int:
    """Return a compacted member's compaction revision, which only a canceled watch tells."""
    request = WatchRequest(WatchCreateRequest(b"\0", start_revision=1))
    try:
        with member.open(rpcs.WATCH, request) as stream:
            for _ in _responses(stream, time.monotonic() + (member.settings.timeout or 5)):
                pass
    except Compacted as error:
        return error.compact_revision
    raise Error(f"{member.endpoints[0]} did not report its compaction revision")


def _responses(stream: _Stream, deadline: float) -> Iterator[WatchResponse]:
    while (left := deadline - time.monotonic()) > 0:
        try:
            response = stream.receive(left)
        except TimeoutError:
            return
        if response is None:
            raise Unavailable("the member ended the watch")
        yield response


class _Watch:
    """Adds the events of a watch that starts at `pending.last` to `pending`."""

    def __init__(self, stream: _Stream, pending: Changes) -> None:
        self._stream, self._pending = stream, pending
        self._verified = False

    def receive(self, deadline: float, revision: int) -> None:
        """Receive until `deadline`, and up to a round longer if `revision` has not arrived.

        Raises HistoryBroken, or Error if the stream ends.
        """
        size = 0
        for response in _responses(self._stream, deadline):
            if (size := size + self._add(response)) > FILE_BYTES:
                return
        if self._pending.last < revision:
            for response in _responses(self._stream, time.monotonic() + ROUND_SECONDS):
                size += self._add(response)
                if size > FILE_BYTES or self._pending.last >= revision:
                    return

    def _add(self, response: WatchResponse) -> int:
        pending, size = self._pending, 0
        for revision, events in groupby(response.events, lambda event: event.kv.mod_revision):
            changes = [_change(revision, event) for event in events]
            if not self._verified:
                seen = _anchor(changes if revision == pending.last else [])
                if pending.anchor not in (None, seen):
                    raise HistoryBroken(f"revision {pending.last} is not the one in the backup")
                pending.anchor, self._verified = seen, True
                if revision == pending.last:
                    continue
            if revision != pending.last + 1:
                raise HistoryBroken(f"revision {revision} follows revision {pending.last}")
            pending.changes += changes
            pending.last, pending.anchor = revision, _anchor(changes)
            size += sum(len(change.key) + len(change.message) + 100 for change in changes)
        return size


def _change(revision: int, event: Event) -> Change:
    kv = event.kv
    if event.type == EventType.DELETE:
        return Change(revision, kv.key)
    return Change(revision, kv.key, kv.lease, _encode_pair(kv))


def _anchor(changes: Sequence[Change]) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(changes)).digest()[:16]
