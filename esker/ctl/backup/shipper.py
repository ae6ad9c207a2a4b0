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
from contextlib import closing
from dataclasses import dataclass, field
from io import BytesIO
from itertools import cycle, groupby
from typing import Any, NoReturn

import msgspec

from esker.ctl.backup.destination import Destination
from esker.ctl.backup.errors import BadBackupFile, DestinationError
from esker.ctl.backup.files import (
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
from esker.ctl.backup.status import Source, Status
from esker.ctl.client import RETRY_SECONDS, CallError, Client, Session, b64, is_retryable
from esker.ctl.transport import OpenCall
from esker.ctl.watching import COMPACTED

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

_ALL_KEYS = {"key": b64(b"\0"), "range_end": b64(b"\0")}
_DELETE = 1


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

    def __init__(self, client: Client, destination: Destination, status: Status) -> None:
        self._client, self._destination, self._status = client, destination, status
        self._chain: _Chain | None = None
        self._backlog: deque[tuple[str, bytes]] = deque()
        self._next_upload = 0.0
        self._compacted = 0

    def run(self) -> NoReturn:
        """Run until interrupted. Raises CallError if the cluster rejects the first attempt."""
        failures = 0
        for endpoint in cycle(self._client.settings.endpoints):
            started = time.monotonic()
            try:
                with closing(Session(self._client, endpoint)) as session:
                    self._follow(session, endpoint)
            except HistoryBroken as error:
                log.warning("starting a new generation: %s", error)
                self._status.generations += 1
                self._chain = None
            except CallError as error:
                temporary = is_retryable(error) or self._client.invalidate_token(error.message)
                if not temporary and not self._status.started:
                    raise
                self._status.failed("cluster", error.message)
            except DestinationError as error:
                self._status.failed("destination", error.message)
            finally:
                self._status.source = None
                self._upload()
            failures = 0 if time.monotonic() - started > 10 else min(failures + 1, 10)
            time.sleep(min(RETRY_SECONDS[0] * 2**failures, RETRY_SECONDS[1]))
        raise AssertionError("there are no endpoints")

    def _follow(self, session: Session, endpoint: str) -> NoReturn:
        self._compacted = 0
        header = self._probe(session, endpoint)
        if not self._status.started:
            self._chain = self._resume(int(header["cluster_id"]))
            self._status.started = True
        chain = self._chain = self._chain or _new_chain(header)
        _check_header(chain, header)
        create = {"create_request": {**_ALL_KEYS, "start_revision": chain.pending.last}}
        timeout = self._client.settings.command_seconds
        with self._client.open("watch", [create], endpoint, timeout) as stream:
            log.info("watching %s from revision %d", endpoint, chain.pending.last)
            watch, source = _Watch(stream, chain.pending), Source(chain.generation, endpoint)
            deadline = time.monotonic()
            while True:
                revision, probed_at = int(header["revision"]), time.time()
                try:
                    watch.receive(deadline, revision)
                    self._look_up_leases(session, chain)
                finally:
                    current = self._seal(chain, revision, probed_at)
                deadline = time.monotonic() + ROUND_SECONDS
                self._upload()
                if current:
                    self._status.confirm(source, chain.pending.last, stored=not self._backlog)
                while sum(len(data) for _, data in self._backlog) > BACKLOG_BYTES:
                    time.sleep(ROUND_SECONDS)
                    self._upload()
                header = self._probe(session, endpoint)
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

    def _probe(self, session: Session, endpoint: str) -> Any:
        """Return the header of a linearizable read, and update `_compacted`."""
        while True:
            request = {"key": b64(b"\0"), "count_only": True, "revision": self._compacted or 1}
            try:
                return session.call("kv/range", request)["header"]
            except CallError as error:
                if COMPACTED not in error.message:
                    raise
            # Only a canceled watch tells the compaction revision.
            create = {"create_request": {"key": b64(b"\0"), "start_revision": 1}}
            timeout = self._client.settings.command_seconds or 5
            with self._client.open("watch", [create], endpoint, timeout) as stream:
                for response in _responses(stream, time.monotonic() + timeout):
                    if response.compact_revision:
                        self._compacted = response.compact_revision
                        break
                else:
                    raise CallError(f"{endpoint} did not report its compaction revision")

    def _look_up_leases(self, session: Session, chain: _Chain) -> None:
        """Record the TTLs of new leases, which events do not include, while time permits."""
        deadline = time.monotonic() + LOOKUP_SECONDS
        if len(chain.known_leases) > KNOWN_LEASES_MAX:
            chain.known_leases.clear()
        for lease in {change.lease for change in chain.pending.changes} - chain.known_leases - {0}:
            if time.monotonic() > deadline:
                break
            if ttl := int(session.call("lease/timetolive", {"ID": lease}).get("grantedTTL", 0)):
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
                self._status.failed("destination", error.message)
                self._next_upload = time.monotonic() + (time.monotonic() - started)
                return
            self._backlog.popleft()
            self._status.recovered("destination")


def _new_chain(header: Any) -> _Chain:
    generation = new_generation(int(header["cluster_id"]), time.time())
    log.info("started generation %s", generation)
    return _Chain(generation, Changes(after=int(header["revision"]), last=int(header["revision"])))


def _check_header(chain: _Chain, header: Any) -> None:
    """Raise HistoryBroken unless a linearizable read's header fits the generation.

    etcd keeps its cluster ID when it is restored with the same members and token.
    """
    pending, term = chain.pending, int(header["raft_term"])
    if int(header["cluster_id"]) != cluster_of(chain.generation):
        raise HistoryBroken("the cluster ID has changed")
    if int(header["revision"]) < pending.last or term < pending.term:
        raise HistoryBroken("the cluster has gone back in time, so it was restored")
    pending.term = term


def _responses(stream: OpenCall, deadline: float) -> Iterator[Any]:
    while (left := deadline - time.monotonic()) > 0:
        if (response := stream.poll(left)) is None:
            return
        yield response


class _Watch:
    """Adds the events of a watch that starts at `pending.last` to `pending`."""

    def __init__(self, stream: OpenCall, pending: Changes) -> None:
        self._stream, self._pending = stream, pending
        self._verified = False

    def receive(self, deadline: float, revision: int) -> None:
        """Receive until `deadline`, and up to a round longer if `revision` has not arrived.

        Raises HistoryBroken, or CallError if the stream ends.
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

    def _add(self, response: Any) -> int:
        pending, size = self._pending, 0
        if response.compact_revision:
            raise HistoryBroken(
                f"the backup is at revision {pending.last}, but the history up to"
                f" {response.compact_revision} has been compacted"
            )
        if response.canceled:
            raise CallError(response.cancel_reason.decode(errors="replace") or "watch canceled")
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


def _change(revision: int, event: Any) -> Change:
    kv = event.kv
    if event.type == _DELETE:
        return Change(revision, kv.key)
    return Change(revision, kv.key, kv.lease, kv.SerializeToString())


def _anchor(changes: Sequence[Change]) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(changes)).digest()[:16]
