"""The reference model of the store: every version of every key, in plain lists.

The property tests and the simulation compare the real code with it. It is deliberately naive, and
shares nothing with the code under test except the message types and the size of a count.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from esker.node.api.log_messages import PrefixCountRequest
from esker.node.apply import prefix_quotas
from esker.protocol.kv import Event, EventType, KeyValue
from esker.protocol.messages import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    QuotaAction,
    RangeRequest,
    RangeResponse,
    RequestOp,
    RevisionResponse,
    TxnRequest,
    TxnResponse,
)
from esker.protocol.quota_messages import PrefixQuotaRequest


class Rejected(Exception):
    """The request has no effect. The message is the class name of the expected error."""


class Version(NamedTuple):
    """The state of a key after one write; `kv` is None after a deletion."""

    main: int
    sub: int
    kv: KeyValue | None


class Quota(NamedTuple):
    """A prefix's limits. Only keys below `cursor` have been counted, or all if it is None."""

    max_bytes: int
    max_keys: int
    cursor: bytes | None = b""


class Quotas(dict[bytes, Quota]):
    """The prefix quotas. Usage is never stored: it is counted from the live pairs each time."""

    def usage(self, prefix: bytes, live: list[KeyValue]) -> tuple[int, int]:
        """The bytes and keys that have been counted so far."""
        cursor = self[prefix].cursor
        return _usage(prefix, [kv for kv in live if cursor is None or kv.key < cursor])

    def change(self, request: PrefixQuotaRequest, live: list[KeyValue]) -> None:
        prefix, limits = request.prefix, (request.max_bytes, request.max_keys)
        if request.action == QuotaAction.RESET:
            if self.pop(prefix, None) is None:
                raise Rejected("InvalidArgument")
        elif prefix in self:
            self[prefix] = Quota(*limits, self[prefix].cursor)
        else:
            self[prefix] = Quota(*limits)
            self.count(prefix, live)

    def count(self, prefix: bytes, live: list[KeyValue]) -> None:
        if prefix in self and (cursor := self[prefix].cursor) is not None:
            rest = [kv for kv in live if kv.key.startswith(prefix) and kv.key >= cursor]
            cursor = None
            for end, kv in enumerate(rest, 1):
                size, keys = _usage(prefix, rest[:end])
                if size >= prefix_quotas.COUNT_BYTES or keys >= prefix_quotas.COUNT_KEYS:
                    cursor = kv.key + b"\0"
                    break
            self[prefix] = self[prefix]._replace(cursor=cursor)

    def forbid(self, before: list[KeyValue], after: list[KeyValue]) -> bool:
        """Whether a write grows any prefix by more than its quota had left."""
        return any(
            new > old and 0 < limit < used + new - old
            for prefix, quota in self.items()
            for limit, used, old, new in zip(
                quota[:2],
                self.usage(prefix, before),
                _usage(prefix, before),
                _usage(prefix, after),
                strict=True,
            )
        )


def _usage(prefix: bytes, kvs: list[KeyValue]) -> tuple[int, int]:
    sizes = [len(kv.key + kv.value) for kv in kvs if kv.key.startswith(prefix)]
    return sum(sizes), len(sizes)


class Model:
    """Every state that the store has had, and every event."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        self.versions: dict[bytes, list[Version]] = {}
        self.events: list[Event] = []
        self.leases: dict[int, int] = {}
        self.quotas = Quotas()
        self._main = 0
        self._sub = 0

    def execute(self, request: Any) -> Any:
        """Execute a request. Return its response, or the class name of its error."""
        self._main, self._sub = self.revision + 1, 0
        try:
            response = self._dispatch(request)
        except Rejected as rejected:
            return str(rejected)
        if self._sub and self.quotas and self.quotas.forbid(self.live(), self.live(self._main)):
            for _ in range(self._sub):
                self.versions[self.events.pop().kv.key].pop()
            return "PrefixQuotaExceeded"
        if self._sub:
            self.revision = self._main
        return response

    def _dispatch(self, request: Any) -> Any:
        """Return None for request types that are not modelled."""
        handlers: dict[type, Any] = {
            PutRequest: self._put,
            DeleteRangeRequest: self._delete,
            TxnRequest: self._txn,
            CompactionRequest: self._compact,
            LeaseGrantRequest: self._grant,
            LeaseRevokeRequest: self._revoke,
            PrefixQuotaRequest: self._quota,
            PrefixCountRequest: self._quota,
        }
        return handlers[type(request)](request) if type(request) in handlers else None

    def _keys_of(self, lease: int) -> list[bytes]:
        """The keys attached to `lease`."""
        states = [self.state(key, self._now) for key in sorted(self.versions)]
        return [kv.key for kv in states if kv is not None and kv.lease == lease != 0]

    # -- reading

    def state(self, key: bytes, revision: int) -> KeyValue | None:
        """The state of `key` at the end of `revision`; None if it does not exist then."""
        for version in reversed(self.versions.get(key, [])):
            if version.main <= revision:
                return version.kv
        return None

    def select(self, key: bytes, end: bytes, revision: int) -> list[KeyValue]:
        """The keys in a range that exist at the end of `revision`, in order."""
        keys = sorted(each for each in self.versions if in_range(each, key, end))
        return [kv for each in keys if (kv := self.state(each, revision)) is not None]

    def live(self, revision: int = 0) -> list[KeyValue]:
        """All keys at the end of `revision`, by default the current one."""
        return self.select(b"\0", b"\0", revision or self.revision)

    def range(self, request: RangeRequest, now: int, compacted: int = -1) -> RangeResponse:
        """The response to a read whose header carries the revision `now`."""
        at = request.revision if request.revision > 0 else now
        if at > now:
            raise Rejected("FutureRevision")
        if at < compacted:
            raise Rejected("Compacted")
        found = self.select(request.key, request.range_end, at)
        count = len(found)
        kvs = [kv for kv in found if _passes(kv, request)]
        kvs = _sorted(kvs, request)
        more = 0 < request.limit < len(kvs)
        kvs = kvs[: request.limit] if request.limit > 0 else kvs
        if request.count_only:
            return RangeResponse(now, [], False, count)
        if request.keys_only:
            kvs = [_without_value(kv) for kv in kvs]
        return RangeResponse(now, kvs, more, count)

    def read_txn(self, request: TxnRequest, now: int) -> TxnResponse:
        succeeded = all(self._holds(compare, now) for compare in request.compare)
        branch = request.success if succeeded else request.failure
        ranges = [op.request_range for op in branch]
        return TxnResponse(now, succeeded, [self.range(each, now) for each in ranges if each])

    # -- writing

    @property
    def _now(self) -> int:
        """The revision that reads inside the current entry see."""
        return self._main if self._sub else self.revision

    def _write(self, key: bytes, kv: KeyValue | None) -> KeyValue | None:
        before = self.state(key, self._now)
        self.versions.setdefault(key, []).append(Version(self._main, self._sub, kv))
        shown = kv or KeyValue(key, mod_revision=self._main)
        # As in etcd, an event's previous value is from before its whole transaction.
        previous = self.state(key, self._main - 1)
        self.events.append(Event(EventType.PUT if kv else EventType.DELETE, shown, previous))
        self._sub += 1
        return before

    def _put(self, request: PutRequest) -> PutResponse:
        self._check_lease(request)
        self._check_key(request)
        return self._execute_put(request)

    def _check_lease(self, request: PutRequest) -> None:
        if request.lease and request.lease not in self.leases:
            raise Rejected("LeaseNotFound")

    def _check_key(self, request: PutRequest) -> None:
        if (request.ignore_value or request.ignore_lease) and not self.state(
            request.key, self.revision
        ):
            raise Rejected("KeyNotFound")

    def _execute_put(self, request: PutRequest) -> PutResponse:
        before = self.state(request.key, self._now)
        created, version = (before.create_revision, before.version) if before else (self._main, 0)
        value, lease = request.value, request.lease
        if request.ignore_value and before:
            value = before.value
        if request.ignore_lease and before:
            lease = before.lease
        kv = KeyValue(request.key, value, created, self._main, version + 1, lease)
        self._write(request.key, kv)
        return PutResponse(self._main, before if request.prev_kv else None)

    def _delete(self, request: DeleteRangeRequest) -> DeleteRangeResponse:
        deleted = self.select(request.key, request.range_end, self._now)
        for kv in deleted:
            self._write(kv.key, None)
        return DeleteRangeResponse(self._now, len(deleted), deleted if request.prev_kv else [])

    def _txn(self, request: TxnRequest) -> TxnResponse:
        path: list[bool] = []
        self._choose(request, path)
        taken = list(_taken(request, iter(path)))
        for op in taken:
            if op.request_put is not None:
                self._check_lease(op.request_put)
                self._check_key(op.request_put)
            if op.request_range is not None:
                # Only a txn compares a negative revision with the compacted one.
                if op.request_range.revision < min(0, self.compacted):
                    raise Rejected("Compacted")
                self.range(op.request_range, self.revision, self.compacted)
        return self._execute_txn(request, iter(path))

    def _choose(self, request: TxnRequest, path: list[bool]) -> None:
        succeeded = all(self._holds(compare, self.revision) for compare in request.compare)
        path.append(succeeded)
        for op in request.success if succeeded else request.failure:
            if op.request_txn is not None:
                self._choose(op.request_txn, path)

    def _execute_txn(self, request: TxnRequest, path: Iterator[bool]) -> TxnResponse:
        succeeded = next(path)
        responses: list[Any] = []
        for op in request.success if succeeded else request.failure:
            if op.request_put is not None:
                responses.append(self._execute_put(op.request_put))
            elif op.request_range is not None:
                responses.append(self.range(op.request_range, self._now, self.compacted))
            elif op.request_delete_range is not None:
                responses.append(self._delete(op.request_delete_range))
            elif op.request_txn is not None:
                responses.append(self._execute_txn(op.request_txn, path))
        return TxnResponse(self._now, succeeded, responses)

    def _holds(self, compare: Compare, now: int) -> bool:
        found = self.select(compare.key, compare.range_end, now)
        by_value = compare.target == _VALUE
        if not found:
            return not by_value and _satisfies(KeyValue(compare.key), compare)
        return all(_satisfies(kv, compare) for kv in found)

    def _compact(self, request: CompactionRequest) -> CompactionResponse:
        if request.revision <= self.compacted:
            raise Rejected("Compacted")
        if request.revision > self.revision:
            raise Rejected("FutureRevision")
        self.compacted = request.revision
        return CompactionResponse(self.revision)

    def _grant(self, request: LeaseGrantRequest) -> LeaseGrantResponse:
        if request.ID in self.leases:
            raise Rejected("LeaseExists")
        self.leases[request.ID] = request.TTL
        return LeaseGrantResponse(self.revision, request.ID, request.TTL)

    def _revoke(self, request: LeaseRevokeRequest) -> LeaseRevokeResponse:
        if request.ID not in self.leases:
            raise Rejected("LeaseNotFound")
        del self.leases[request.ID]
        for key in self._keys_of(request.ID):
            self._write(key, None)
        return LeaseRevokeResponse(self._now)

    def _quota(self, request: PrefixQuotaRequest | PrefixCountRequest) -> RevisionResponse:
        if isinstance(request, PrefixCountRequest):
            self.quotas.count(request.prefix, self.live())
        else:
            self.quotas.change(request, self.live())
        return RevisionResponse(self.revision)


_VERSION, _CREATE, _MOD, _VALUE, _LEASE = range(5)


def in_range(key: bytes, start: bytes, end: bytes) -> bool:
    if not end:
        return key == start
    return start <= key and (end == b"\0" or key < end)


def _taken(request: TxnRequest, path: Iterator[bool]) -> Iterator[RequestOp]:
    for op in request.success if next(path) else request.failure:
        if op.request_txn is not None:
            yield from _taken(op.request_txn, path)
        else:
            yield op


def _satisfies(kv: KeyValue, compare: Compare) -> bool:
    pairs: dict[int, tuple[Any, Any]] = {
        _VERSION: (kv.version, compare.version),
        _CREATE: (kv.create_revision, compare.create_revision),
        _MOD: (kv.mod_revision, compare.mod_revision),
        _VALUE: (kv.value, compare.value),
        _LEASE: (kv.lease, compare.lease),
    }
    stored, operand = pairs[compare.target]
    return bool(
        (stored == operand, stored > operand, stored < operand, stored != operand)[compare.result]
    )


def _passes(kv: KeyValue, request: RangeRequest) -> bool:
    return (
        request.min_mod_revision <= kv.mod_revision
        and (not request.max_mod_revision or kv.mod_revision <= request.max_mod_revision)
        and request.min_create_revision <= kv.create_revision
        and (not request.max_create_revision or kv.create_revision <= request.max_create_revision)
    )


def _sorted(kvs: list[KeyValue], request: RangeRequest) -> list[KeyValue]:
    """Sort by the requested field, breaking ties by key."""
    if not request.sort_order:
        return kvs
    of = ("key", "version", "create_revision", "mod_revision", "value")[request.sort_target]
    return sorted(kvs, key=lambda kv: getattr(kv, of), reverse=request.sort_order == 2)


def _without_value(kv: KeyValue) -> KeyValue:
    return KeyValue(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)
