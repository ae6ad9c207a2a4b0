"""Finds the keys as they were, in the history or in a backup, and makes the plan from them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from esker.analyzer.advice import FULL_FRACTION
from esker.backup.catalog import Catalog
from esker.backup.destination import open_destination
from esker.backup.errors import UnknownTime
from esker.backup.files import epoch_of, list_generations
from esker.backup.moments import Moment
from esker.backup.rebuild import keys_at
from esker.backup.times import describe_history, revision_at
from esker.client import BlockingClient, Compacted, KeyValue, PermissionDenied, rpcs
from esker.client.transport.codec import decode
from esker.encryption import NO_KEYS, Keys
from esker.protocol.messages import RangeRequest, ResponseHeader
from esker.snapshots.reporter import SILENT, ProgressBar, Reporter
from esker.tool_error import ToolError
from esker.undo.plan import Change, LeaseOptions, Plan, make_plan
from esker.undo.saved import Origin, load

_ATTEMPTS = 3
"""How often the current keys are read if compactions keep overtaking the read."""
_ROW_BYTES = 64


class Target(NamedTuple):
    """The point to go back to. If the history is compacted, the values come from the file that an
    unfinished undo has `saved`, or else from the `backup` at this destination.

    With a `generation`, only the backup is used: the cluster may have been restored since, so that
    the same revision means something else in its history.
    """

    moment: Moment
    backup: str
    generation: str
    saved: str = ""
    keys: Keys = NO_KEYS


class Planner:
    """Plans an undo of the keys in [key, range_end), given as in a range request."""

    def __init__(
        self, client: BlockingClient, key: bytes, range_end: bytes, reporter: Reporter = SILENT
    ) -> None:
        self._client, self._reporter = client, reporter
        self._key, self._range_end = key, range_end

    def plan(self, target: Target, leases: LeaseOptions) -> tuple[int, Plan]:
        """Return the target's revision and the plan.

        Raises ToolError and the client's errors.
        """
        cluster_id = self.read_header().cluster_id
        if target.backup and not target.generation and not target.saved:
            _check_one_epoch(target.backup)
        if not target.generation:
            revision = self._revision_of(target)
            if revision > (current := self.read_header().revision):
                raise ToolError(
                    f"revision {revision} is in the future: the cluster is at revision {current}"
                )
            saved = load(self.origin(revision), target.saved, target.keys) if target.saved else None
            self._reporter.note(describe_history(self._client, self._oldest_revision()))
            if plan := self._compare(self._pairs_at(revision), leases):
                return revision, plan
            if saved is not None:
                return revision, self._plan_rest(saved, leases)
            if not target.backup:
                raise ToolError(
                    f"revision {revision} has been compacted, and the oldest one available is"
                    f" {self._oldest_revision()}. To go back further, pass --backup DESTINATION"
                )
            target = target._replace(moment=revision)
        revision, old = self._read_backup(target, cluster_id)
        return revision, self._plan_from(old, leases)

    def may_fill_quota(self, plan: Plan) -> bool:
        """Return whether a plan's writes leave little room. It is False if that is unknown."""
        try:
            status = self._client.call(rpcs.STATUS)
        except PermissionDenied:
            return False
        size = sum(_ROW_BYTES + len(each.key) + len(each.value or b"") for each in plan.changes)
        return 0 < FULL_FRACTION * status.dbSizeQuota < status.dbSizeInUse + size

    def origin(self, revision: int) -> Origin:
        return Origin(self.read_header().cluster_id, revision, self._key, self._range_end)

    def _plan_rest(self, changes: list[Change], leases: LeaseOptions) -> Plan:
        """Plan the saved changes again. Their leases were judged when they were first planned."""
        old = [
            KeyValue(key=each.key, value=each.value, lease=each.lease)
            for each in sorted(changes, key=attrgetter("key"))
            if each.value is not None
        ]
        return self._plan_from(old, leases._replace(revive=True), {each.key for each in changes})

    def _plan_from(
        self, old: list[KeyValue], leases: LeaseOptions, only: set[bytes] | None = None
    ) -> Plan:
        for _ in range(_ATTEMPTS):
            if plan := self._compare(old, leases, only):
                return plan
        raise ToolError("the cluster compacts faster than these keys can be read")

    def read_header(self, revision: int = 0) -> ResponseHeader:
        """Return the header of a cheap linearizable read, which needs no further permission."""
        request = RangeRequest(self._key, count_only=True, revision=revision)
        return self._client.call(rpcs.RANGE, request).header

    def _pairs_at(self, revision: int) -> Iterable[KeyValue]:
        return self._client.range(self._key, self._range_end, revision=revision)

    def _compare(
        self, old: Iterable[KeyValue], leases: LeaseOptions, only: set[bytes] | None = None
    ) -> Plan | None:
        """Compare `old` with the current keys, or `only` with these. Return None if either side has
        been compacted.
        """
        try:
            with self._reporter.counting("keys read") as progress:
                new = self._pairs_at(self.read_header().revision)
                new = (pair for pair in new if only is None or pair.key in only)
                sides = _counted(old, progress), _counted(new, progress)
                return make_plan(self._client, *sides, leases)
        except Compacted:
            return None

    def _read_backup(self, target: Target, cluster_id: int) -> tuple[int, list[KeyValue]]:
        """Return the target's revision and its pairs in key order. Raises BackupError."""
        catalog = Catalog.read(target.backup, target.generation, target.keys)
        point = catalog.locate(target.moment, cluster_id=None if target.generation else cluster_id)
        self._reporter.note(f"Reading {point} from the backup.")
        found = keys_at(catalog, point, self._key, self._range_end, self._reporter)
        return point.revision, [decode(KeyValue, found.pop(key)) for key in sorted(found)]

    def _revision_of(self, target: Target) -> int:
        try:
            return revision_at(self._client, target.moment, target.backup, self._reporter)
        except UnknownTime as error:
            if not target.backup:
                raise
            raise UnknownTime(
                f"{error}. For a time before a gap, add the --generation that `backup list` shows"
            ) from error

    def _oldest_revision(self) -> int:
        """Return the oldest readable revision. etcd's error does not name it, so this bisects."""

        def is_readable(revision: int) -> bool:
            try:
                self.read_header(revision)
            except Compacted:
                return False
            return True

        return bisect_left(range(self.read_header().revision), True, lo=1, key=is_readable)


def _check_one_epoch(backup: str) -> None:
    """Raise ToolError if a point is ambiguous. The names alone usually show that it is not."""
    names = list_generations(open_destination(backup))
    if len(set(map(epoch_of, names))) > 1 and len(Catalog.read(backup).epochs) > 1:
        raise ToolError(
            "the cluster has gone backwards or was replaced, so the point is ambiguous: see"
            " `eskerctl backup list`, and choose one with --generation"
        )


def _counted(pairs: Iterable[KeyValue], progress: ProgressBar) -> Iterator[KeyValue]:
    for number, pair in enumerate(pairs, 1):
        if number % 1000 == 0:
            progress.advance(1000)
        yield pair
