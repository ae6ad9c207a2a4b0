"""A key on a lease of its own that stands for a right, such as a lock or a job."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, suppress
from typing import NamedTuple

from esker.client import errors, op
from esker.client.keys import fence, receipts
from esker.client.keys.leases import Leases
from esker.client.keys.sessions import Lease, Session
from esker.client.keys.watch import Watch
from esker.client.op import Condition, Data, Operation, TxnResult
from esker.client.settings import Options
from esker.client.transport.channel import Channel
from esker.protocol import rpcs
from esker.protocol.messages import (
    Compare,
    FilterType,
    RangeRequest,
    TxnRequest,
    WatchCreateRequest,
)

_WITHDRAW_SECONDS = 0.5
"""How long leaving waits for the deletion of a claim that has fenced nothing, so that a waiter
which gives up during an outage does not overrun its deadline.
"""
_UNWATCHED_SECONDS = 0.05
"""A claim that is released sooner needs no watch. Its writes are fenced anyway."""
_UNFENCED_SECONDS = 1.0
"""The same for a claim that fences nothing yet, such as a lock's waiter."""


class Claim:
    """A key that exists for the duration of a block, from `claim`.

    Attributes:
        key: The key.
        revision: The revision that created it. Every later claim has a higher one.
        marks: The keys that a fence checks, each with the revision that must have created it.
        reads: The responses to the `reads` of `claim`, with their `revision`.
    """

    def __init__(
        self, session: Session, key: bytes, revision: int, reads: TxnResult, outer: Sequence[Claim]
    ) -> None:
        self.key, self.revision, self.reads = key, revision, reads
        self.marks: tuple[fence.Mark, ...] = ((key, revision),)
        self._session, self._channel = session, session.channel
        self._outer, self._needs_watch = outer, True
        session.clearing = op.txn(when=[self.held], then=[op.delete(key)])
        session.monitor(self._until_deleted, after=_UNFENCED_SECONDS)

    @property
    def lease(self) -> Lease:
        """Its lease. Keys that are attached to it are deleted when the block ends."""
        self._session.is_reusable = False
        return Lease(self._session)

    @property
    def held(self) -> Condition:
        """The condition that the claim still exists."""
        return op.create_revision(self.key) == self.revision

    @property
    def patience(self) -> Options:
        """The arguments of `with_options` with which calls are retried until the claim is lost."""

        def on_retry(error: errors.Error) -> None:
            self._channel.settings.on_retry(error)
            self.check_if_known()

        return {"retry_timeout": None, "on_retry": on_retry}

    def check(self) -> None:
        """Raise LockLost if the claim is no longer safe to rely on; see `Lease.check`."""
        self._session.check()
        if self._session.clearing is None:
            raise self._session.lost(f"the key {self.key!r} was released")

    def check_if_known(self) -> None:
        """Like `check`, but pass in a forked child, whose writes only the cluster can check."""
        if self._session.is_lost and not self._session.home.is_inherited:
            self._session.check()

    async def wait(self) -> None:
        """Wait until the claim is lost. Use it in a block that has nothing else to do."""
        await self._session.wait()

    def lose(self, reason: str) -> errors.LeaseLost:
        """Give the claim up, and cancel its block. Return the exception that the block gets."""
        is_released = self._session.clearing is None
        self._session.lose(f"the key {self.key!r} was released" if is_released else reason)
        return self._session.error()

    def fence(self, name: Data | None = None) -> AbstractContextManager[None]:
        """Apply the writes of a `with` block only while the claim exists.

        The fence replaces an outer one of the same `name`, which lets a task take a lock again that
        it has lost.
        """
        self._session.exit_seconds = None
        self._session.home.call_soon(self._watch_key)
        return fence.Block(self._channel.pool, op.to_bytes(name or self.key), self)

    def part(self, key: bytes, revision: int, stop_key: bytes) -> Part:
        """Return a claim that lasts while this one does, `key` is the one that `revision` has
        created, and `stop_key` does not exist. So many blocks can share one lease and one write.
        """
        return Part(self._session, self.reads, (*self.marks, (key, revision), (stop_key, 0)))

    async def release(self, *operations: Operation) -> None:
        """Delete the key and execute `operations`, in one fenced transaction, exactly once. Later
        writes that this claim fences raise LockLost.
        """
        self._needs_watch = False
        self._session.stop_monitor(self._until_deleted)
        claims = list(dict.fromkeys([self, *self._outer, *fence.claims_of(self._channel.pool)]))
        channel = self._channel.with_options(**self.patience)
        request = op.txn(then=[op.delete(self.key), *operations])
        await receipts.commit(self._session.leases, channel, claims, request)
        self._session.clearing = None

    def _watch_key(self) -> None:
        if self._needs_watch:
            self._needs_watch = False
            self._session.stop_monitor(self._until_deleted)
            self._session.monitor(self._until_deleted, after=_UNWATCHED_SECONDS)

    async def _until_deleted(self) -> str:
        channel = self._channel.hurried(None).with_options(retry_timeout=None)
        check = op.txn(when=[self.held], then=[RangeRequest(self.key, count_only=True)])
        while (now := await channel.call(rpcs.TXN, check)).succeeded:
            request = WatchCreateRequest(
                self.key, b"", now.revision + 1, filters=[FilterType.NOPUT]
            )
            with suppress(errors.Compacted):
                async with aclosing(Watch(channel, request)) as deletions:
                    await anext(deletions)
                break
        return f"the key {self.key!r} was deleted"


class Part(Claim):
    """A share of a claim, from `Claim.part`. Its owner cancels its block, and deletes its keys."""

    _error: errors.LeaseLost | None = None
    _is_over = False

    def __init__(self, session: Session, reads: TxnResult, marks: tuple[fence.Mark, ...]) -> None:
        self._session, self._channel, self.reads, self.marks = (
            session,
            session.channel,
            reads,
            marks,
        )
        self.key, self.revision = marks[-2]

    def end(self, error: errors.LeaseLost | None = None) -> None:
        """From now on, it fails its checks."""
        self._is_over, self._error = True, self._error or error

    def check(self) -> None:
        self.check_if_known()
        self._session.check()

    def check_if_known(self) -> None:
        if self._is_over:
            raise self.lose("")
        super().check_if_known()

    def lose(self, reason: str) -> errors.LeaseLost:
        """The loss of one part says nothing about the others."""
        if not self._is_over:
            self.end(self._session.lost(reason))
        return self._session.lost(str(self._error or "its block has ended"))

    def fence(self, name: Data | None = None) -> AbstractContextManager[None]:
        return fence.Block(self._channel.pool, op.to_bytes(name or self.marks[-1][0]), self)

    async def release(self, *operations: Operation) -> None:
        raise TypeError("only the owner of a part can end it")


class Terms(NamedTuple):
    """The arguments of `KeyClient.claim`."""

    key: bytes
    value: bytes
    ttl: int
    unique: bool
    when: Sequence[Compare]
    then: Sequence[Operation]
    reads: Sequence[RangeRequest]
    lost: type[errors.LockLost]


@asynccontextmanager
async def hold_claim(
    leases: Leases, channel: Channel, terms: Terms, outer: Sequence[Claim]
) -> AsyncIterator[Claim]:
    """`outer` has the fences of the view that takes the claim."""
    while True:
        spare = leases.take_spare(channel, terms.ttl)
        grant = spare or await leases.grant(channel, terms.ttl)
        session = Session(leases, channel, grant, terms.lost)
        session.is_reusable, session.exit_seconds = True, _WITHDRAW_SECONDS
        async with session.block():
            try:
                claim = await _create(session, terms, outer)
            except errors.LeaseNotFound:
                if spare is None:
                    raise
                session.is_reusable = False
                leases.drop_spares()
                continue
            if claim is not None:
                yield claim
                return
        raise errors.LockBusy(f"the key {terms.key!r} exists, or a condition does not hold")


async def _create(session: Session, terms: Terms, outer: Sequence[Claim]) -> Claim | None:
    """Write the key, unless it exists. So a repeated attempt has no effect."""
    lease = session.grant
    key = b"%b%x" % (terms.key, lease.id) if terms.unique else terms.key
    request = op.txn(
        when=[op.missing(key), *terms.when],
        then=[op.put(key, terms.value, lease=lease), *terms.then, *terms.reads],
        otherwise=[op.get(key), *terms.reads],
    )
    result = await _send(session, request)
    if result:
        revision, skipped = result.revision, 1 + len(terms.then)
    elif (found := result.found(0)) and found[0].lease == lease.id:  # An earlier attempt wrote it.
        revision, skipped = found[0].create_revision, 1
    else:
        return None
    reads = TxnResult(result.revision, True, result.responses[skipped:])
    return Claim(session, key, revision, reads, outer)


async def _send(session: Session, request: TxnRequest) -> TxnResult:
    channel = session.channel.with_options(retry_timeout=session.grant.ttl)
    try:
        return TxnResult.of(await channel.call(rpcs.TXN, request))
    except errors.OutcomeUnknown:
        # That attempt may still arrive after the block, and only a revocation would stop it.
        session.is_reusable = False
    try:
        return TxnResult.of(await channel.call(rpcs.TXN, request, idempotent=True))
    except errors.OutcomeUnknown as error:  # If the key was written, it is deleted with the lease.
        raise errors.Unavailable(f"no claim was made: {error.__cause__}") from error.__cause__
