"""The endpoints that need no authentication, with etcd's status codes and content types."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple
from urllib.parse import parse_qs

from esker.node.api.version import API_VERSION, CLUSTER_VERSION, STORAGE_VERSION, VERSION
from esker.node.config.settings import NodeConfig
from esker.node.identity.advice import Advice
from esker.node.runtime.scheduler import Scheduler
from esker.node.server.health import Health
from esker.node.server.http.request import Request
from esker.node.web import console
from esker.node.web.response import NOT_FOUND, ONLY_GET, Response, json, text
from esker.protocol.status import UNAVAILABLE

_METRICS = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}

_VERSIONS = {
    "etcdserver": API_VERSION,
    "etcdcluster": CLUSTER_VERSION,
    "storage": STORAGE_VERSION,
    "esker": VERSION,
}

_WAITING_METRICS = b"""\
# HELP esker_member_waiting 1 while this member waits for its cluster and serves no clients.
# TYPE esker_member_waiting gauge
esker_member_waiting 1
# HELP etcd_server_has_leader 1 if this member has a leader.
# TYPE etcd_server_has_leader gauge
etcd_server_has_leader 0
"""


class Pages(NamedTuple):
    """The sources of the health checks, /metrics, /debug/vars and /debug/history."""

    scheduler: Scheduler
    health: Health
    metrics: Callable[[], bytes]
    variables: Callable[[], Mapping[str, object]]
    history: Callable[[], Mapping[str, object]]

    async def for_clients(self, request: Request) -> Response:
        """Serve a page on a client URL."""
        method, path = request.method, request.path
        if path in ("/v3", "/ui"):
            return Response(301, {"Location": f"{path}/"})
        if path == "/" and method == "GET" and "text/html" in request.headers.get("accept", ""):
            return Response(302, {"Location": "/ui/", "Vary": "Accept"})
        if path.startswith("/ui/"):
            is_read = method in ("GET", "HEAD")
            return console.file(path.removeprefix("/ui/"), request.headers) if is_read else ONLY_GET
        source = {
            "/version": _VERSIONS.copy,
            "/debug/vars": self.variables,
            "/debug/history": self.history,
        }.get(path)
        if source is None:
            return await self.for_monitors(request)
        if method != "GET":
            return ONLY_GET
        return json(await self.scheduler.result_of(request.channel.account, source))

    async def for_monitors(self, request: Request) -> Response:
        """Serve a page on a metrics URL."""
        page, _, check = request.path.removeprefix("/").partition("/")
        if page not in ("livez", "readyz") and request.path not in ("/health", "/metrics"):
            return NOT_FOUND
        if request.method != "GET" and (request.method, page) != ("HEAD", "metrics"):
            return ONLY_GET
        if page == "metrics":
            body = await self.scheduler.result_of(request.channel.account, self.metrics)
            return Response(200, _METRICS, body)
        query = parse_qs(request.query, keep_blank_values=True)
        exclude = query.get("exclude", ())
        if page == "health":
            serializable = query.get("serializable", [""])[0] == "true"
            return _health(await self.health.health(exclude, serializable=serializable))
        report = await self.health.report(page, exclude, only=check, verbose="verbose" in query)
        return NOT_FOUND if report is None else text(report.text, 200 if report.ok else 503)


async def while_waiting(
    config: NodeConfig, current: Callable[[], Advice], request: Request
) -> Response:
    """Serve probes for a member that is waiting, and reject everything else.

    `eskerctl doctor` reads /health (`esker.doctor.waiting`).
    """
    advice = current()
    reason = f"this member is {advice.reason}"
    lines = filter(None, (f"[-]cluster_state failed: {reason}", advice.text))
    return {
        "livez": text("ok\n"),
        "readyz": text("".join(f"{line}\n" for line in lines), 503),
        "health": _health(
            reason,
            name=config.name,
            peerURLs=config.own_peer_urls,
            sealed=advice.is_sealed,
            advice=advice.text,
        ),
        "metrics": Response(200, _METRICS, _WAITING_METRICS),
        "version": json(_VERSIONS),
    }.get(
        request.path.removeprefix("/").partition("/")[0],
        json({"code": UNAVAILABLE, "message": f"esker: {reason}"}, 503),
    )


def _health(reason: str, **more: object) -> Response:
    page = json({"health": "false" if reason else "true", "reason": reason, **more})
    return text(page.body.decode(), 503 if reason else 200)
