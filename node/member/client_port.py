"""The client port of a member: the server in front of the services of its API."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf

from esker.node.activity.audit import Audit
from esker.node.activity.audit_changes import ChangeAudit
from esker.node.activity.audit_file import AuditFile
from esker.node.activity.call_log import CallLog
from esker.node.activity.observer import Observer
from esker.node.apply.members import is_under_repair
from esker.node.codec.json_codec import JsonCodec
from esker.node.codec.protobuf_codec import ProtobufCodec
from esker.node.config.settings import NodeConfig
from esker.node.member.history import History, Reading, read
from esker.node.member.methods import bind_methods
from esker.node.member.metrics import render
from esker.node.member.parts import Parts
from esker.node.net.tls import Tls
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.node.server.calls import Calls
from esker.node.server.connections import Connections
from esker.node.server.counters import ApiCounters
from esker.node.server.grpc.request import GrpcRules
from esker.node.server.health import Health
from esker.node.server.http.api import JsonApi
from esker.node.server.http.pages import Pages
from esker.node.server.routes import Route, routes_of
from esker.node.server.server import HttpServer, connections_max
from esker.node.server.site import Site
from esker.node.server.sniffer import Sniffer
from esker.node.services.gate import Gate
from esker.node.services.health import health_methods
from esker.node.services.jobs import JobService
from esker.node.services.request_tasks import RequestTasks
from esker.node.web.origins import OriginPolicy

GRPC_OVERHEAD_BYTES = 512 << 10
"""How much larger than `--max-request-bytes` a message may be before it is rejected unread."""


@dataclass
class ClientPort:
    """Everything that serves the clients of one member. `read(now)` extends `history`."""

    http: HttpServer
    calls: Calls
    api: JsonApi
    tasks: RequestTasks
    history: History
    read: Callable[[float], Reading]
    changes: ChangeAudit | None

    async def start(
        self, urls: Sequence[str], tls: Tls | None = None, *, metrics_only: bool = False
    ) -> list[tuple[str, int]]:
        return await self.http.start(urls, tls, metrics_only=metrics_only)

    def sweep(self) -> None:
        """End streams that have long lacked a leader, and extend the history."""
        self.calls.sweep()
        if self.history.is_due(now := self.calls.loop.time()):
            self.history.add(self.read(now))

    async def stop(self, grace: float = 5.0) -> None:
        await self.http.stop(grace)
        await self.tasks.stop()
        if self.changes is not None:
            self.changes.finish()


def new_client_port(parts: Parts, audit_file: AuditFile | None = None) -> ClientPort:
    config, consensus, access, replica = parts.config, parts.consensus, parts.access, parts.replica
    loop, applier = asyncio.get_running_loop(), replica.applier
    tasks, log = RequestTasks(parts.scheduler), CallLog(config, parts.driver.wal.longest_wait)
    audit = changes = None
    if audit_file is not None:
        audit = Audit(audit_file.add, config.name, applier.auth.has_user)
        changes = ChangeAudit(audit_file, config.name, replica)
    observer = Observer(log, parts.scheduler, parts.histograms.requests, audit)

    jobs = JobService(lambda user, peer: Sniffer(clients, lambda _: user, peer), tasks.current_call)
    gate = Gate(consensus, access)
    counters = ApiCounters(bind_methods(parts, tasks, gate, observer=observer, jobs=jobs))

    encoding = parts.cluster_id, consensus.member_id, consensus.get_term, config.max_txn_ops
    calls = Calls(
        gate,
        loop,
        counters,
        observer=observer,
        scheduler=parts.scheduler,
        spawn=tasks.run,
        message_bytes_max=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
    )
    history, now = History(), loop.time()
    connections = Connections(connections_max(), parts.budget, now, lambda: access.enabled)
    pages = Pages(
        parts.scheduler,
        Health(consensus, parts.reader, applier.alarms, counters),
        lambda: render(parts, counters, audit_file.metrics() if audit_file else ()),
        partial(_variables, consensus, replica, connections),
        lambda: history.page(loop.time()),
    )
    origins = OriginPolicy(config.cors, config.host_whitelist, config.advertise_client_urls)
    api = JsonApi(calls, routes_of(counters.methods, JsonCodec(*encoding)), origins)
    grpc = _grpc_rules(config, calls, ProtobufCodec(*encoding))
    clients: Site = Site(
        connections, parts.scheduler, pages.for_clients, api=api, grpc=grpc, origins=origins
    )
    unlimited = Connections(sys.maxsize, parts.budget, now, lambda: False)
    scrapers = Site(unlimited, parts.scheduler, pages.for_monitors, grpc=GrpcRules(calls, []))
    reading = partial(read, replica, parts.histograms, counters, observer)
    return ClientPort(HttpServer(clients, scrapers), calls, api, tasks, history, reading, changes)


def _grpc_rules(config: NodeConfig, calls: Calls, codec: ProtobufCodec) -> GrpcRules:
    streams_max = config.max_concurrent_streams
    # As in etcd, 0 in either setting switches the pings off.
    pings = config.grpc_keepalive_interval and config.grpc_keepalive_timeout
    return GrpcRules(
        calls,
        [Route(method, codec) for method in (*calls.counters.methods, *health_methods())],
        streams_max=0 if streams_max >= 2**32 - 1 else streams_max,
        ping_seconds=config.grpc_keepalive_interval / 1000 if pings else inf,
        pong_seconds=config.grpc_keepalive_timeout / 1000,
    )


def _variables(
    consensus: Consensus, replica: Replica, connections: Connections
) -> Mapping[str, object]:
    store, members = replica.store, replica.applier.members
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
        "api.connections": len(connections.open),
        "time": int(time.time()),
    }
