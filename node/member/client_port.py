"""The client port of a member: creates the services of its API, and the HTTP server in front of
them.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf

from esker.node.activity.call_log import CallLog
from esker.node.activity.observer import Observer
from esker.node.apply.members import is_under_repair
from esker.node.codec.json_codec import JsonCodec
from esker.node.codec.protobuf_codec import ProtobufCodec
from esker.node.member.history import History, read
from esker.node.member.metrics import render
from esker.node.member.parts import Parts
from esker.node.net.tls import Tls
from esker.node.server.calls import Calls
from esker.node.server.connections import Connections
from esker.node.server.counters import ApiCounters
from esker.node.server.grpc.request import GrpcRules
from esker.node.server.health import Health
from esker.node.server.routes import Route, routes_of
from esker.node.server.server import HttpServer, connections_max
from esker.node.server.site import Monitoring, Site
from esker.node.services import table
from esker.node.services.auth import AuthService
from esker.node.services.claims import Claims
from esker.node.services.cluster import ClusterService
from esker.node.services.describe import DescribeService
from esker.node.services.election import ElectionService
from esker.node.services.gate import Gate
from esker.node.services.health import health_methods
from esker.node.services.kv import Kv
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.lock import LockService
from esker.node.services.maintenance import MaintenanceService
from esker.node.services.member_maintenance import MemberMaintenance
from esker.node.services.methods import Method
from esker.node.services.range_stream import RangeStreamService
from esker.node.services.request_tasks import RequestTasks
from esker.node.services.times import TimesService
from esker.node.services.top import TopService
from esker.node.services.watch import WatchSession
from esker.node.web.origins import OriginPolicy

GRPC_OVERHEAD_BYTES = 512 << 10
"""How much larger than `--max-request-bytes` a message may be before it is rejected unread."""


def new_observer(parts: Parts) -> Observer:
    log = CallLog(parts.config, parts.driver.wal.longest_wait)
    return Observer(log, parts.scheduler, parts.histograms.requests)


def all_methods(parts: Parts, tasks: RequestTasks, observer: Observer) -> list[Method]:
    """Create the services of one member, and return the list of all their methods."""
    consensus, access, replica = parts.consensus, parts.access, parts.replica
    applier, watches = replica.applier, parts.watches

    def revision() -> int:
        return replica.store.current_rev  # A snapshot replaces the store.

    kv = Kv(consensus, parts.reader, replica.compactor)
    lease = LeaseService(
        consensus, revision, access, applier.lessor, parts.leases, checkpoint=tasks.checkpoint
    )
    claims = Claims(consensus, kv, watches)
    maintenance = MaintenanceService(
        consensus,
        replica,
        parts.database,
        parts.histograms,
        parts.space_reports,
        quota=parts.quota,
    )
    methods = table.bind(
        kv=kv,
        range_stream=RangeStreamService(parts.reader, tasks),
        open_watch=partial(WatchSession, access, watches),
        lease=lease,
        open_keep_alive=partial(KeepAliveStream, lease, tasks),
        cluster=ClusterService(consensus, applier.members, parts.member_changes),
        maintenance=maintenance,
        any_member=MemberMaintenance(consensus, maintenance, parts.other_members),
        describe=DescribeService(),
        times=TimesService(parts.revision_times, revision),
        top=TopService(observer, consensus.member_id, applier.members, parts.other_members),
        auth=AuthService(consensus, revision, access, parts.passwords, tasks.checkpoint),
        lock=LockService(kv, claims),
        election=ElectionService(access, claims, watches),
        txn_ops_max=parts.config.max_txn_ops,
    )
    facts, timed = parts.space_diagnosis.facts, parts.config.metrics == "extensive"
    return [table.completed(each, consensus, tasks, facts=facts, timed=timed) for each in methods]


class ClientPort:
    """Everything that serves the clients of one member."""

    def __init__(self, parts: Parts) -> None:
        loop, config, consensus = asyncio.get_running_loop(), parts.config, parts.consensus
        self._parts = parts
        self._loop = loop
        self._tasks = RequestTasks(parts.scheduler)
        self._observer = observer = new_observer(parts)
        self.counters = ApiCounters(all_methods(parts, self._tasks, observer))
        codec = JsonCodec(
            parts.cluster_id, consensus.member_id, lambda: consensus.term, config.max_txn_ops
        )
        self.routes = routes_of(self.counters.methods, codec)
        calls = Calls(
            Gate(consensus, parts.access),
            loop,
            self.counters,
            observer=observer,
            scheduler=parts.scheduler,
            spawn=self._tasks.run,
            message_bytes_max=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        )
        health = Health(consensus, parts.reader, parts.replica.applier.alarms, self.counters)
        self._history, now = History(), loop.time()
        monitoring = Monitoring(
            health, self._metrics, self._values, lambda: self._history.page(loop.time())
        )
        self.http = HttpServer(
            Site(
                Connections(connections_max(), parts.budget, now, lambda: parts.access.enabled),
                calls,
                monitoring,
                routes=self.routes,
                origins=OriginPolicy(
                    config.cors, config.host_whitelist, config.advertise_client_urls
                ),
                grpc=self._grpc_rules(),
            ),
            Site(Connections(sys.maxsize, parts.budget, now, lambda: False), calls, monitoring),
        )

    def _grpc_rules(self) -> GrpcRules:
        config, consensus = self._parts.config, self._parts.consensus
        codec = ProtobufCodec(
            self._parts.cluster_id, consensus.member_id, lambda: consensus.term, config.max_txn_ops
        )
        streams_max = config.max_concurrent_streams
        # As in etcd, 0 in either setting switches the pings off.
        pings = config.grpc_keepalive_interval and config.grpc_keepalive_timeout
        return GrpcRules(
            [Route(method, codec) for method in (*self.counters.methods, *health_methods())],
            streams_max=0 if streams_max >= 2**32 - 1 else streams_max,
            ping_seconds=config.grpc_keepalive_interval / 1000 if pings else inf,
            pong_seconds=config.grpc_keepalive_timeout / 1000,
        )

    def _metrics(self) -> bytes:
        return render(self._parts, self.counters)

    def _values(self) -> Mapping[str, object]:
        """The values that /debug/vars shows."""
        consensus, store = self._parts.consensus, self._parts.replica.store
        members = self._parts.replica.applier.members
        repairs = {
            member.peerURLs[0]: {"count": count, "active": is_under_repair(members, member)}
            for member in members.list()
            if (count := members.repair_of(member.ID).count)
        }
        return {
            "repairs": repairs,
            "raft.term": consensus.term,
            "raft.leader": f"{consensus.leader:x}",
            "mvcc.revision": store.current_rev,
            "mvcc.compact_revision": store.compact_rev,
            "api.connections": len(self.http.clients.connections.open),
            "time": int(time.time()),
        }

    async def start(
        self, urls: Sequence[str], tls: Tls | None = None, *, metrics_only: bool = False
    ) -> list[tuple[str, int]]:
        return await self.http.start(urls, tls, metrics_only=metrics_only)

    def sweep(self) -> None:
        """End streams that have long lacked a leader, and extend the history. Call every 50 ms."""
        self.http.clients.calls.sweep()
        if self._history.is_due(now := self._loop.time()):
            self._history.add(read(self._parts, self.counters, self._observer, now))

    async def stop(self, grace: float = 5.0) -> None:
        await self.http.stop(grace)
        await self._tasks.stop()
