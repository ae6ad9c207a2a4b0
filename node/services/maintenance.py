"""The Maintenance service: alarms, status, and long operations on one member's database.

The `member_` RPCs, which are not part of etcd's API, reach any member through this one. A browser
can often reach only one, and the web console has to show and defragment the whole cluster.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, suppress
from functools import partial
from typing import TypeVar

import msgspec

from esker.node.api.version import API_VERSION, CLUSTER_VERSION, STORAGE_VERSION
from esker.node.apply.requests import Caller
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.maintenance.revision_times import RevisionTimes
from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod
from esker.node.replication.consensus import Consensus
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica
from esker.node.replication.validate import check
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.histograms import Histogram, Histograms
from esker.node.space.reports import SpaceReports
from esker.protocol.console_messages import TimesResponse
from esker.protocol.errors import (
    ApplyError,
    DowngradeVersionFormat,
    DowngradeVersionInvalid,
    InvalidArgument,
)
from esker.protocol.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    DowngradeAction,
    DowngradeInfo,
    DowngradeRequest,
    DowngradeResponse,
    EmptyMessage,
    HashKVRequest,
    HashKVResponse,
    HashResponse,
    MemberRequest,
    MoveLeaderRequest,
    QuotaAction,
    QuotaRequest,
    QuotaResponse,
    SnapshotResponse,
    SpaceRequest,
    SpaceResponse,
    StatusResponse,
)
from esker.protocol.quota_messages import PrefixQuotaRequest, PrefixQuotaResponse, PrefixUsage

Result = TypeVar("Result")

ALARMS_MAX = 1000
"""Clients cannot raise more alarms than this. There are two per member, but a client can name
members that do not exist.
"""

CATCH_UP_SECONDS = 1.0
"""How long a defragmentation waits for earlier entries to be applied."""
STATUS_SECONDS, DEFRAGMENT_SECONDS = 2.0, 3600.0
"""The timeouts of calls to another member. It serves its status from memory."""

_VERSION = re.compile(r"(0|[1-9]\d{0,8})\.(0|[1-9]\d{0,8})(\.(0|[1-9]\d{0,8}))?", re.ASCII)


class MaintenanceService:
    def __init__(
        self,
        consensus: Consensus,
        replica: Replica,
        database: MaintenanceOperations,
        histograms: Histograms,
        space_reports: SpaceReports,
        *,
        quota: Quota,
        forwarder: MemberForwarder,
        times: RevisionTimes,
    ) -> None:
        self._consensus = consensus
        self._replica = replica
        self._database = database
        self._histograms = histograms
        self._quota = quota
        self._space_reports = space_reports
        self._forwarder = forwarder
        self._times = times
        forwarder.register(PeerMethod.STATUS, partial(self.status, EmptyMessage(), None))
        forwarder.register(PeerMethod.DEFRAGMENT, partial(self.defragment, EmptyMessage(), None))

    async def alarm(self, request: AlarmRequest, caller: Caller) -> AlarmResponse:
        """List, raise or disarm alarms. Even listing goes through the log, so it is never stale."""
        raised = len(self._replica.applier.alarms.get())
        if request.action == AlarmAction.ACTIVATE and raised >= ALARMS_MAX:
            raise InvalidArgument(f"{raised} alarms are already raised")
        response: AlarmResponse = await self._consensus.ask(request, caller)
        return response

    async def status(self, _request: EmptyMessage, _caller: Caller) -> StatusResponse:
        """Return this member's own view of itself and the cluster."""
        consensus, applier = self._consensus, self._replica.applier
        size = self._database.size()
        problems = [] if consensus.leader else ["etcdserver: no leader"]
        problems += [
            f"memberID:{alarm.memberID} alarm:{AlarmType(alarm.alarm).name}"
            for alarm in applier.alarms.get(AlarmType.NONE)
        ]
        target = applier.downgrade.target
        return StatusResponse(
            revision=self._replica.store.current_rev,
            version=API_VERSION,
            dbSize=size.size,
            leader=consensus.leader,
            raftIndex=consensus.commit_index,
            raftTerm=consensus.term,
            raftAppliedIndex=consensus.applied_index,
            errors=problems,
            dbSizeInUse=size.in_use,
            isLearner=consensus.is_learner,
            storageVersion=STORAGE_VERSION,
            dbSizeQuota=self._quota.bytes,
            downgradeInfo=DowngradeInfo(bool(target), target),
        )

    async def defragment(self, _request: EmptyMessage, _caller: Caller) -> EmptyMessage:
        """Return the free pages of this member's database to the file system.

        Clients usually compact first, perhaps through another member. The file would stay large if
        this member had not applied that compaction, so it catches up first. If it cannot, it
        defragments anyway: an operator may need the space to repair the cluster.
        """
        if self._consensus.leader:
            with suppress(TimeoutError, ApplyError):
                async with asyncio.timeout(CATCH_UP_SECONDS):
                    await wait_for_result(self._consensus.linearizable)
        await _timed(self._histograms.defragment, self._database.defragment())
        return EmptyMessage()

    async def member_status(self, request: MemberRequest, _caller: Caller) -> StatusResponse:
        return await self._forwarder.ask(
            request.ID, PeerMethod.STATUS, StatusResponse, STATUS_SECONDS
        )

    async def member_defragment(self, request: MemberRequest, _caller: Caller) -> EmptyMessage:
        return await self._forwarder.ask(
            request.ID, PeerMethod.DEFRAGMENT, EmptyMessage, DEFRAGMENT_SECONDS
        )

    async def hash(self, _request: EmptyMessage, _caller: Caller) -> HashResponse:
        value = await _timed(self._histograms.hash, self._database.hash())
        return HashResponse(self._replica.store.current_rev, value)

    async def hash_kv(self, request: HashKVRequest, _caller: Caller) -> HashKVResponse:
        value, hash_revision, compact_revision, current = await _timed(
            self._histograms.hash_rev, self._database.hash_kv(request.revision)
        )
        return HashKVResponse(current, value, compact_revision, hash_revision)

    async def downgrade(self, request: DowngradeRequest, caller: Caller) -> DowngradeResponse:
        """Validate, enable or cancel a downgrade to the previous release."""
        if request.action != DowngradeAction.CANCEL:
            request = DowngradeRequest(request.action, downgrade_target(request.version))
        response: DowngradeResponse = await self._consensus.ask(request, caller)
        response.version = CLUSTER_VERSION.removesuffix(".0")
        return response

    async def quota(self, request: QuotaRequest, caller: Caller) -> QuotaResponse:
        """Get the quota from local state, or change it through the log, which requires root."""
        check(request)
        if request.action != QuotaAction.GET:
            await self._consensus.ask(request, caller)
        revision, quota = self._replica.store.current_rev, self._quota
        return QuotaResponse(
            revision, quota.bytes, quota.replicated, quota.lowered, quota.used(self._replica)
        )

    async def prefix_quota(
        self, request: PrefixQuotaRequest, caller: Caller
    ) -> PrefixQuotaResponse:
        """Set or remove a prefix quota through the log, then list them all from local state."""
        check(request)
        if request.action != QuotaAction.GET:
            await self._consensus.ask(request, caller)
        prefixes = [
            PrefixUsage(
                each.prefix,
                each.max_bytes,
                each.max_keys,
                each.used_bytes,
                each.used_keys,
                counting=each.cursor is not None,
            )
            for each in self._replica.applier.prefix_quotas.all()
        ]
        return PrefixQuotaResponse(self._replica.store.current_rev, prefixes)

    async def transfer_leadership(
        self, request: MoveLeaderRequest, _caller: Caller
    ) -> EmptyMessage:
        await self._consensus.transfer_leadership(request.targetID)
        return EmptyMessage()

    async def space(self, request: SpaceRequest, _caller: Caller) -> SpaceResponse:
        """Return the report on what fills this member's database, or the analysis's progress."""
        percent, report = await self._space_reports.report(
            request.prefix, progress=request.progress, fresh=request.fresh
        )
        return SpaceResponse(self._replica.store.current_rev, percent, report)

    async def times(self, _request: EmptyMessage, _caller: Caller) -> TimesResponse:
        """Take a sample first, so that every acknowledged write has a time."""
        await self._times.sample()
        found = {"now": self._times.clock(), "samples": self._times.samples}
        return TimesResponse(self._replica.store.current_rev, msgspec.json.encode(found))

    async def snapshot(
        self, _request: EmptyMessage, _caller: Caller
    ) -> AsyncIterator[SnapshotResponse]:
        """Yield a consistent copy of the database in etcd's format, followed by its SHA-256."""
        start = time.monotonic()
        async with aclosing(self._database.snapshot()) as pieces:
            async for piece, left in pieces:
                yield SnapshotResponse(left, piece, STORAGE_VERSION)
        self._histograms.snapshot.observe(time.monotonic() - start)


def downgrade_target(version: str) -> str:
    """Normalize `version`. Raises DowngradeVersionFormat if it is malformed, and
    DowngradeVersionInvalid unless it is the previous release.

    >>> downgrade_target("3.6.9")
    '3.6.0'
    """
    found = _VERSION.fullmatch(version)
    if found is None:
        raise DowngradeVersionFormat
    major, minor, _ = CLUSTER_VERSION.split(".")
    if (int(found[1]), int(found[2])) != (int(major), int(minor) - 1):
        raise DowngradeVersionInvalid
    return f"{found[1]}.{found[2]}.0"


async def _timed(histogram: Histogram, work: Awaitable[Result]) -> Result:
    """Await `work`, and record its duration if it succeeds."""
    start = time.monotonic()
    result = await work
    histogram.observe(time.monotonic() - start)
    return result
