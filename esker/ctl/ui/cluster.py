"""A running etcd or esker as the console's source."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from esker.analyzer.analysis import Progress, analyze
from esker.client import (
    BlockingClient,
    Call,
    Error,
    MemberNotFound,
    PermissionDenied,
    Unimplemented,
    UserNotFound,
    rpcs,
)
from esker.client.probes import read_page, reported_quota
from esker.ctl.ui import jobs
from esker.ctl.ui.source import About, Handler, Report, Reports, in_thread
from esker.doctor.activity import measure
from esker.doctor.locate import MemberUnreachable, locate
from esker.doctor.space_report import etcd_settings
from esker.protocol import messages as m
from esker.protocol.console_messages import JobRequest, JobResponse, TopResponse
from esker.snapshots.download import download

_QUICK: tuple[rpcs.Rpc[Any, Any], ...] = (
    *(rpcs.RANGE, rpcs.PUT, rpcs.DELETE_RANGE, rpcs.TXN),
    *(rpcs.LEASE_LEASES, rpcs.LEASE_TIME_TO_LIVE, rpcs.USER_GET, rpcs.ROLE_GET, rpcs.MEMBER_LIST),
    *(rpcs.ALARM, rpcs.QUOTA, rpcs.PREFIX_QUOTA, rpcs.MEMBER_STATUS, rpcs.TIMES),
)
_SLOW: tuple[rpcs.Rpc[Any, Any], ...] = (rpcs.COMPACT, rpcs.SPACE)
"""With `_QUICK`, all that is passed on as it is. These have no deadline."""


class ClusterSource:
    """Passes the console's requests on. For etcd, it also does what an esker member would do
    itself: it asks the other members for their status, and analyzes a snapshot.

    - `_endpoints`: where each member last answered, by ID.
    - `_quotas`: the quotas from etcd's metrics, by endpoint.

    The constructor raises Error if the cluster is unreachable or rejects the credentials.
    """

    def __init__(self, client: BlockingClient, scratch: str) -> None:
        # The console polls, and should show an outage instead of waiting it out.
        client = self._client = client.with_options(retry_timeout=0)
        self._patient = client.with_options(timeout=None)
        self._snapshot = os.path.join(scratch, "snapshot")
        self._endpoints: dict[int, str] = {}
        self._quotas: dict[str, int] = {}
        # Fail now, in the terminal, if every read would fail. The user need not be root.
        with suppress(PermissionDenied):
            client.get(b"\0", serializable=True)
        name = ", ".join(client.endpoints)
        self.about = About("esker" if _is_esker(client) else "etcd", name, _user(client))
        self.handlers: dict[rpcs.Rpc[Any, Any], Handler] = {
            **{rpc: partial(client.original().call, rpc) for rpc in _QUICK},
            **{rpc: partial(self._patient.original().call, rpc) for rpc in _SLOW},
            rpcs.JOB: partial(in_thread, self._job),
            rpcs.TOP: partial(in_thread, self._top),
        }
        if self.about.kind == "etcd":
            self.handlers[rpcs.MEMBER_STATUS] = partial(in_thread, self._status)
            self.handlers[rpcs.SPACE] = Reports(self._analyze).space

    async def watch(self, request: m.WatchRequest) -> Call[m.WatchRequest, m.WatchResponse]:
        return await self._client.original().open(rpcs.WATCH, request)

    def history(self) -> bytes:
        """Return the history of the member that the console takes for its own."""
        if self.about.kind == "etcd":
            raise Unimplemented("etcd keeps no history of its metrics")
        own = self._client.call(rpcs.MEMBER_LIST).header.member_id
        return read_page(self._client.settings, self._locate(own)[0], "/debug/history")

    def close(self) -> None:
        pass

    def _job(self, request: JobRequest) -> JobResponse:
        return JobResponse(jobs.run(self._client, request, is_esker=self.about.kind == "esker"))

    def _top(self, _request: m.EmptyMessage) -> TopResponse:
        return TopResponse(report=msgspec.json.encode(measure(self._client)))

    def _status(self, request: m.MemberRequest) -> m.StatusResponse:
        endpoint, status = self._locate(request.ID)
        if not status.dbSizeQuota:  # Before 3.6, only the metrics have the quota.
            if endpoint not in self._quotas:
                self._quotas[endpoint] = _quota(self._client, endpoint)
            status.dbSizeQuota = self._quotas[endpoint]
        return status

    def _locate(self, member_id: int) -> tuple[str, m.StatusResponse]:
        """Return the endpoint and the status of the member with this ID. Raises as `locate`."""
        members = self._client.call(rpcs.MEMBER_LIST).members
        member = next((each for each in members if member_id == each.ID), None)
        if member is None:
            raise MemberNotFound("etcdserver: member not found")
        last = self._endpoints.get(member_id, "")
        try:
            endpoint, status = locate(self._client, member, last)
        except MemberUnreachable:
            self._quotas.pop(last, None)  # It may be restarting with another quota.
            raise
        self._endpoints[member_id] = endpoint
        return endpoint, status

    def _analyze(self, prefix: bytes, fresh: bool, progress: Progress) -> Report:
        """Analyze the last snapshot. Taking one loads etcd, so it is done only when asked for."""
        if fresh or not os.path.exists(self._snapshot):
            download(self._patient, f"{self._snapshot}.part")
            os.replace(f"{self._snapshot}.part", self._snapshot)
        return analyze(self._snapshot, prefix, progress, etcd_settings(self._client))


def _is_esker(client: BlockingClient) -> bool:
    try:
        client.call(rpcs.QUOTA)
    except Unimplemented:
        return False
    return True


def _user(client: BlockingClient) -> str:
    """Return the name whose roles the console should look up, or "" if there is none."""
    name = client.settings.user
    try:
        return name if name and client.call(rpcs.USER_GET, m.AuthUserGetRequest(name)).roles else ""
    except UserNotFound:
        return ""  # The login has succeeded, so authentication is disabled.


def _quota(client: BlockingClient, endpoint: str) -> int:
    """Return the quota from a member's metrics, or 0 if it has none or serves them elsewhere."""
    try:
        return reported_quota(0, read_page(client.settings, endpoint, "/metrics"))
    except Error:
        return 0
