"""Watches all keys and writes a change file every second.

Each round starts with a linearizable read, which tells the cluster's current revision. That shows
whether the watch is up to date, and exposes a member that has been cut off from the others.

A new watch starts at the last revision that the backup already has, and must return the same
changes for it. If not, a new epoch begins. If that revision is compacted, or files are lost or
stay unreadable, a new generation begins, and `continuity.py` decides its epoch.

A watch does not show leases' TTLs, users and roles, or the quota, so each round asks for those.
"""

from __future__ import annotations

import hashlib
import logging
import math
import time
from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from io import BytesIO
from itertools import cycle, groupby, islice
from typing import NoReturn

import msgspec

from esker.backup.auth import ROOT_ADVICE, AuthReader
from esker.backup.catalog import Catalog, Generation, read_generations
from esker.backup.continuity import find_discontinuity, has_restarted
from esker.backup.destination import Destination
from esker.backup.errors import BackupError, BadBackupFile, DestinationError, MissingKey
from esker.backup.files import (
    UNKNOWN_AUTH,
    Auth,
    Change,
    Changes,
    cluster_of,
    epoch_of,
    new_generation,
    pack_changes,
    read_changes,
    require_keys,
)
from esker.backup.status import Source, Status
from esker.client import (
    AuthenticationFailed,
    BlockingCall,
    BlockingClient,
    Compacted,
    Error,
    Event,
    EventType,
    InvalidToken,
    KeyValue,
    LoginRequired,
    PermissionDenied,
    Unavailable,
    Unimplemented,
    op,
    rpcs,
)
from esker.client.runtime.backoff import pauses
from esker.encryption import VARIABLE
from esker.protocol import messages as m
from esker.protocol.codec.protobuf import writer

log = logging.getLogger(__name__)

ROUND_SECONDS = 1.0
IDLE_SECONDS = 10.0
"""An idle cluster gets an empty change file this often, to record that nothing was written."""
STALE_SECONDS = 5.0
"""A round that takes this long, as when the process is suspended, says nothing about the time."""
STEP_SECONDS_MIN = 0.1
"""A smaller difference between two clocks may come from reading one after the other."""
FILE_BYTES = 4 << 20
"""A round ends early once it has this much, before compression."""
BACKLOG_BYTES = 64 << 20
"""Compressed files kept while the destination fails. Beyond that, the watch is left waiting."""
LOOKUP_SECONDS = 0.25
"""The time per round for asking the TTLs of new leases."""
PARALLEL_LOOKUPS = 32
LEASED_KEYS_MAX = 100_000
"""How many keys' leases are cached, so that rewriting such a key needs no lookup."""

_Stream = BlockingCall[m.WatchRequest, m.WatchResponse]
_encode_pair = writer(KeyValue)


class GenerationEnded(Exception):
    """The generation cannot be continued. The message says why."""


class WentBackwards(GenerationEnded):
    """The cluster contradicts the generation."""


@dataclass
class _Chain:
    """The end of a generation. `pending` is the next file, and is updated as changes arrive.

    - `current_at`: when it was last up to date, in Unix seconds.
    - `lease_of`: the leases that have been queued, by key. An ID may be granted again with another
      TTL, but the keys are deleted in between.
    - `lookups`: the queue of leases whose TTLs are to be looked up, as an ordered set.
    - `queued`: how many of the pending changes have been searched for leases.
    - `lost_lookups`: an earlier process stopped before its queue was empty.
    """

    generation: str
    pending: Changes
    current_at: float = 0.0
    sealed_at: float = 0.0
    sealed_auth: Auth | None = None
    sealed_quota: int | None = None
    lease_of: dict[bytes, int] = field(default_factory=dict)
    lookups: OrderedDict[int, None] = field(default_factory=OrderedDict)
    queued: int = 0
    lost_lookups: bool = False


class Shipper:
    """Not thread-safe. Other threads read `status`.

    - `_broken`: the generations that this process could not continue.
    - `_epoch_min`: the cluster is known not to continue any epoch with a lower number.
    - `_clock_offset`: the wall clock minus the monotonic one, when the backup was last up to date.

    With `needs_key`, it does not start a new destination in the clear.
    """

    def __init__(
        self,
        client: BlockingClient,
        destination: Destination,
        status: Status,
        *,
        needs_key: bool = False,
    ) -> None:
        self._client, self._destination, self._status = client, destination, status
        self._needs_key = needs_key
        self._clock_offset = -math.inf
        self._chain: _Chain | None = None
        self._backlog: deque[tuple[str, bytes]] = deque()
        self._next_upload = 0.0
        self._compacted = 0
        self._broken: set[str] = set()
        self._epoch_min = 0

    def run(self) -> NoReturn:
        """Run until interrupted. Raises Error if the cluster rejects the first attempt, and
        MissingKey.

        The client's own watch would resume without looking, so this loop moves between members.
        """
        endpoints, backoff = self._client.endpoints, pauses()
        for endpoint in islice(cycle(endpoints), endpoints.index(self._wait_for_member()), None):
            rounds = self._status.rounds
            try:
                self._follow(self._client.at(endpoint), endpoint)
            except GenerationEnded as error:
                self._end_generation(error)
            except Error as error:
                if self._is_lockout(error):
                    self._locked_out(error)
                else:
                    self._status.failed("cluster", str(error))
            except DestinationError as error:
                self._status.failed("destination", str(error))
            except OSError as error:
                self._status.failed("snapshot", f"cannot use a temporary file: {error}")
            finally:
                self._status.source = None
                self._upload()
            if self._status.rounds > rounds + 1:
                backoff = pauses()
            time.sleep(next(backoff))
        raise AssertionError("there are no endpoints")

    def _wait_for_member(self) -> str:
        """Return the first endpoint that serves the backup.

        If none does, raise Error if the login was rejected, or if there is no member to wait for.
        """
        for pause in pauses():
            errors = []
            for endpoint in self._client.endpoints:
                try:
                    self._probe(self._client.at(endpoint))
                except Error as error:
                    errors.append(error)
                else:
                    return endpoint
            if lockout := next(filter(self._is_lockout, errors), None):
                raise lockout
            if not any(isinstance(error, Unavailable) for error in errors):
                raise errors[0]
            self._status.failed("cluster", "; ".join(map(str, errors)))
            time.sleep(pause)
        raise AssertionError("the pauses are endless")

    def _follow(self, member: BlockingClient, endpoint: str) -> NoReturn:
        self._compacted = 0
        chain = self._chain = self._chain or self._find_chain(member)
        self._status.started = True
        # After the listing, in which a second process may already have a later revision.
        header = self._probe(member)
        _check_header(chain, header)
        is_outage = not chain.sealed_at or abs(time.time() - chain.current_at) > STALE_SECONDS
        if chain.pending.anchor and is_outage:
            self._check_after_outage(chain, member)
        self._status.unreadable_since = None
        create = m.WatchCreateRequest(*op.key_range("", prefix=True), chain.pending.last)
        try:
            with member.open(rpcs.WATCH, m.WatchRequest(create)) as stream:
                log.info(
                    "watching %s from revision %d, for %s",
                    endpoint,
                    chain.pending.last,
                    chain.generation,
                )
                watch = _Watch(stream, chain.pending, self._compacted)
                source = Source(chain.generation, endpoint)
                self._ship(member, chain, watch, source, header)
        except Compacted as error:
            raise GenerationEnded(
                f"the backup is at revision {chain.pending.last}, but the history up to"
                f" {error.compact_revision} has been compacted"
            ) from error

    def _check_after_outage(self, chain: _Chain, member: BlockingClient) -> None:
        """Raise WentBackwards if the cluster may have restarted, and its keys do not fit.

        The watch compares only one revision, and an old copy of the cluster can repeat a heartbeat.
        """
        if (restarted := has_restarted(self._client, chain.current_at)) is not False:
            generation = Generation.read(self._destination, chain.generation)
            catalog = Catalog(self._destination, [generation], [generation])
            if reason := self._find_discontinuity(catalog, member, restarted=restarted):
                raise WentBackwards(f"the cluster does not continue the backup: {reason}")

    def _find_discontinuity(
        self, catalog: Catalog, member: BlockingClient, *, restarted: bool | None
    ) -> str:
        """Like `find_discontinuity`, but a failure that lasts must not stop the backup for good.

        Raises GenerationEnded if the backup's files are unusable. If only TMPDIR is, the generation
        continues, because a new one would need room for a snapshot. Its next snapshot is compared
        before anything expires.
        """
        try:
            return find_discontinuity(catalog, member, restarted=restarted)
        except OSError as error:
            if self._status.may_retry_reading():
                raise
            log.warning("continuing without comparing the cluster with the backup: %s", error)
            return ""
        except MissingKey:
            raise
        except BackupError as error:
            if isinstance(error, DestinationError) and self._status.may_retry_reading():
                raise
            raise GenerationEnded(
                f"the cluster cannot be compared with the backup: {error}"
            ) from error

    def _ship(
        self,
        member: BlockingClient,
        chain: _Chain,
        watch: _Watch,
        source: Source,
        header: m.ResponseHeader,
    ) -> NoReturn:
        auth, deadline = AuthReader(member), time.monotonic()
        quotas = _quotas(member)
        # The first round may bring a whole outage's changes.
        if self._confirm_auth(member, chain, auth) == Auth() and chain.current_at:
            # Without an auth revision, as on some setups of etcd 3.4, anything may have happened.
            chain.pending.auth_since = self._probe(member).revision
        while True:
            probed_at = time.time()
            try:
                chain.pending.auth_confirmed = False
                watch.receive(deadline, header.revision)
                source.auth = self._confirm_auth(member, chain, auth)
                chain.pending.quota = next(quotas, None)
                _look_up_leases(member, chain)
            except (KeyboardInterrupt, SystemExit):
                with suppress(Error):  # The changes stay unconfirmed, which a restore reports.
                    self._confirm_auth(member, chain, auth)
                raise
            finally:
                current = self._seal(chain, header.revision, probed_at)
            deadline = time.monotonic() + ROUND_SECONDS
            self._upload()
            if current:
                chain.current_at = probed_at
                self._status.confirm(source, chain.pending.last, stored=not self._backlog)
            while sum(len(data) for _, data in self._backlog) > BACKLOG_BYTES:
                time.sleep(ROUND_SECONDS)
                self._upload()
            header = self._probe(member)
            _check_header(chain, header)
            if reason := self._status.doubts.get(chain.generation):
                raise WentBackwards(reason)
            if reason := self._status.damaged.get(chain.generation):
                raise GenerationEnded(reason)

    def _confirm_auth(self, member: BlockingClient, chain: _Chain, reader: AuthReader) -> Auth:
        """Ask after the changes have arrived, so that no secret is filed under an earlier state.

        Nor may it be filed under a later one, from after it was deleted and authentication was
        disabled. Any change that leaves it disabled could be that, and only the present is certain.
        """
        pending, auth = chain.pending, reader.read()
        if chain.current_at and auth != pending.auth and not auth.enabled:
            pending.auth_since = self._probe(member).revision
        pending.auth, pending.auth_confirmed = auth, True
        return auth

    def _end_generation(self, error: GenerationEnded) -> None:
        assert self._chain is not None
        log.warning("starting a new generation: %s", error)
        name, self._chain = self._chain.generation, None
        self._status.generations += 1
        self._broken.add(name)
        self._epoch_min = epoch_of(name).number + (1 if isinstance(error, WentBackwards) else 0)

    def _find_chain(self, member: BlockingClient) -> _Chain:
        """Return the end of this cluster's newest generation, or else a new generation."""
        cluster_id, everything = self._probe(member).cluster_id, read_generations(self._destination)
        is_new = not (everything or self._status.started)
        if is_new and self._needs_key and not self._destination.keys:
            raise MissingKey(
                f"{self._destination.url} has no backup yet, and there is no key. Give one in"
                f" --key-file or {VARIABLE}, or add --plain to store all secrets in the clear"
            )
        own = [each for each in everything if each.cluster_id == cluster_id]
        # Also for a new cluster: it must not continue unencrypted, or with a key given by mistake.
        for each in (own or everything)[-1:]:
            require_keys(self._destination, each.newest_files)
        own = [each for each in own if self._epoch_min <= each.epoch.number == own[-1].epoch.number]
        epoch = max([self._epoch_min, *(each.epoch.number + 1 for each in everything)])
        if own:
            if not self._status.started:
                # Otherwise a process that dies before every snapshot would report a fresh backup.
                ends = [span.end for each in own for span in each.spans()]
                self._status.backed_up_at = min(time.time(), max(ends, default=own[0].extent.start))
            chain = None if own[-1].name in self._broken else self._resume(own[-1])
            # Without an anchor, the watch would have nothing to compare.
            if chain and chain.pending.anchor:
                return chain
            if self._probe(member).revision < own[-1].extent.last:
                reason = "its revision is lower"
            else:
                catalog = Catalog(self._destination, own, everything)
                restarted = has_restarted(self._client, own[-1].current_at)
                try:
                    reason = self._find_discontinuity(catalog, member, restarted=restarted)
                except GenerationEnded as error:
                    log.warning("starting a new generation: %s", error)
                    chain, reason = None, ""
            if reason:
                log.warning("the cluster does not continue %s: %s", own[-1].name, reason)
            elif chain:
                return chain
            else:
                epoch = own[-1].epoch.number
        generation = new_generation(cluster_id, time.time(), epoch)
        revision = self._probe(member).revision
        log.info("started generation %s", generation)
        return _Chain(generation, Changes(after=revision, last=revision))

    def _resume(self, generation: Generation) -> _Chain | None:
        """Return the end of the generation, unless its last file is unusable."""
        file = generation.last_changes
        if file is None:
            return None
        try:
            last = read_changes(self._destination, file)
        except (BadBackupFile, DestinationError) as error:
            if isinstance(error, DestinationError) and self._status.may_retry_reading():
                raise
            log.warning("starting a new generation: %s", error)
            return None
        # If the clock has stepped back, it may have run on until the next file was due.
        due = file.time + IDLE_SECONDS + ROUND_SECONDS
        reached = due if file.time > time.time() else min(due, time.time())
        self._clock_offset = max(self._clock_offset, reached - time.monotonic())
        pending = Changes(
            after=last.last,
            last=last.last,
            auth=last.auth,
            auth_since=last.auth_since,
            term=last.term,
            anchor=last.anchor,
            previous=file.name,
        )
        return _Chain(
            generation.name,
            pending,
            current_at=generation.current_at,
            sealed_auth=last.auth if last.auth_confirmed else None,
            lost_lookups=last.more_ttls,
        )

    def _probe(self, member: BlockingClient) -> m.ResponseHeader:
        """Return the header of a linearizable read, and update `_compacted`."""
        while True:
            request = m.RangeRequest(b"\0", count_only=True, revision=self._compacted or 1)
            try:
                return member.call(rpcs.RANGE, request).header
            except Compacted:
                self._compacted = _compact_revision(member)

    def _is_lockout(self, error: Error) -> bool:
        if isinstance(error, InvalidToken):
            return not self._client.settings.user  # With a password, it gets a new token.
        return isinstance(error, AuthenticationFailed | LoginRequired | PermissionDenied)

    def _locked_out(self, error: Error) -> None:
        """Record that access has been restricted, or a restore would silently undo that."""
        self._status.failed("cluster", f"{error}. {ROOT_ADVICE}", needs_operator=True)
        if chain := self._chain:
            chain.pending.auth = UNKNOWN_AUTH
            chain.pending.auth_confirmed = True
            self._seal(chain, chain.pending.last, probed_at=0)

    def _seal(self, chain: _Chain, revision: int, probed_at: float) -> bool:
        """Move the pending changes to the backlog. Return whether they are up to date, given that
        the cluster was at `revision` at the time `probed_at`.

        After the clock has stepped back, files get the time that it would have shown, until one is
        up to date. That file tells a restore how far the clock had come. Without it, later writes
        would seem to precede the moments between the last file and the step.
        """
        pending, now = chain.pending, time.time()
        current = pending.last >= revision and now - probed_at < STALE_SECONDS
        stamp = max(now, time.monotonic() + self._clock_offset)
        has_stepped = stamp - now > STEP_SECONDS_MIN
        if current:
            self._clock_offset = now - time.monotonic()
        idle = current and (has_stepped or abs(now - chain.sealed_at) >= IDLE_SECONDS)
        has_new_settings = pending.auth != chain.sealed_auth or pending.quota != chain.sealed_quota
        if pending.changes or pending.ttls or has_new_settings or idle:
            _queue_lookups(chain)
            pending.more_ttls = bool(chain.lookups) or chain.lost_lookups
            pending.compacted = self._compacted
            pending.snapshot = self._status.snapshot_name(chain.generation)
            keys = self._destination.keys
            name, data = pack_changes(chain.generation, pending, stamp, late=not current, keys=keys)
            self._backlog.append((name, data))
            if pending.changes:
                pending.previous = name
            pending.after, pending.changes, pending.ttls = pending.last, [], {}
            chain.sealed_at, chain.queued = now, 0
            chain.sealed_quota = pending.quota
            # The next round must store its confirmation, even if it has no changes.
            chain.sealed_auth = pending.auth if pending.auth_confirmed else None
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


def _quotas(member: BlockingClient) -> Iterator[int | None]:
    """Yield the current value for `Changes.quota` each time. etcd has none, and is asked once."""
    with suppress(Unimplemented):
        while True:
            found = member.call(rpcs.QUOTA)
            if not found.replicated:
                yield 0
            else:
                yield None if found.lowered else found.quota


def _queue_lookups(chain: _Chain) -> None:
    """Queue the leases that have got a key in the pending changes."""
    if len(chain.lease_of) > LEASED_KEYS_MAX:
        chain.lease_of.clear()
    for change in chain.pending.changes[chain.queued :]:
        if not change.lease:
            chain.lease_of.pop(change.key, None)
        elif chain.lease_of.get(change.key) != change.lease:
            chain.lease_of[change.key] = change.lease
            chain.lookups[change.lease] = None
    chain.queued = len(chain.pending.changes)


def _look_up_leases(member: BlockingClient, chain: _Chain) -> None:
    """Record the TTLs of queued leases while time permits. The rest wait for the next round."""
    _queue_lookups(chain)
    if chain.lost_lookups or len(chain.lookups) > LEASED_KEYS_MAX:
        # If leases come faster than they are looked up, most of the queue has ended by now.
        leases = member.call(rpcs.LEASE_LEASES).leases
        wanted = [each.ID for each in leases if chain.lost_lookups or each.ID in chain.lookups]
        chain.lookups, chain.lost_lookups = OrderedDict.fromkeys(wanted), False

    def granted_ttl(lease: int) -> int:
        return member.call(rpcs.LEASE_TIME_TO_LIVE, m.LeaseTimeToLiveRequest(lease)).grantedTTL

    deadline = time.monotonic() + LOOKUP_SECONDS
    with ThreadPoolExecutor(PARALLEL_LOOKUPS) as pool:
        while chain.lookups and time.monotonic() < deadline:
            batch = list(islice(chain.lookups, PARALLEL_LOOKUPS))
            for lease, ttl in zip(batch, pool.map(granted_ttl, batch), strict=True):
                chain.pending.ttls[lease] = ttl
                del chain.lookups[lease]


def _check_header(chain: _Chain, header: m.ResponseHeader) -> None:
    """Raise WentBackwards unless a linearizable read's header fits the generation.

    etcd keeps its cluster ID when it is restored with the same members and token.
    """
    pending, term = chain.pending, header.raft_term
    if header.cluster_id != cluster_of(chain.generation):
        raise WentBackwards("the cluster ID has changed")
    if header.revision < pending.last or term < pending.term:
        raise WentBackwards(
            f"the cluster has gone backwards, from revision {pending.last} in term {pending.term}"
            f" to revision {header.revision} in term {term}"
        )
    pending.term = term


def _compact_revision(member: BlockingClient) -> int:
    """Return a compacted member's compaction revision, which only a canceled watch tells."""
    request = m.WatchRequest(m.WatchCreateRequest(b"\0", start_revision=1))
    try:
        with member.open(rpcs.WATCH, request) as stream:
            for _ in _responses(stream, time.monotonic() + (member.settings.timeout or 5)):
                pass
    except Compacted as error:
        return error.compact_revision
    raise Error(f"{member.endpoints[0]} did not report its compaction revision")


def _responses(stream: _Stream, deadline: float) -> Iterator[m.WatchResponse]:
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

    def __init__(self, stream: _Stream, pending: Changes, compacted: int) -> None:
        self._stream, self._pending, self._compacted = stream, pending, compacted
        self._verified = False

    def receive(self, deadline: float, revision: int) -> None:
        """Receive until `deadline`, and up to a round longer if `revision` has not arrived.

        Raises GenerationEnded, or Error if the stream ends.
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

    def _add(self, response: m.WatchResponse) -> int:
        pending, size = self._pending, 0
        for revision, events in groupby(response.events, lambda event: event.kv.mod_revision):
            changes = [_change(revision, event) for event in events]
            if not self._verified:
                seen = _anchor(changes if revision == pending.last else [])
                if pending.anchor not in (None, seen):
                    if pending.last == self._compacted:
                        # Older releases of etcd drop the deletes of the compaction revision.
                        raise GenerationEnded(f"revision {pending.last} has been compacted")
                    raise WentBackwards(f"revision {pending.last} is not the one in the backup")
                pending.anchor, self._verified = seen, True
                if revision == pending.last:
                    continue
            if revision != pending.last + 1:
                raise WentBackwards(f"revision {revision} follows revision {pending.last}")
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
