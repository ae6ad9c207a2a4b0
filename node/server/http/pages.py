"""The endpoints that need no authentication: health checks, metrics, version and variables."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from esker.node.api.version import API_VERSION, CLUSTER_VERSION, STORAGE_VERSION, VERSION
from esker.node.server.http.request import connection_of
from esker.node.web.console import not_found, require_get

if TYPE_CHECKING:
    from esker.node.server.site import Site

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"

VERSIONS = {
    "etcdserver": API_VERSION,
    "etcdcluster": CLUSTER_VERSION,
    "storage": STORAGE_VERSION,
    "esker": VERSION,
}


class Pages:
    """The handlers, with etcd's status codes and content types."""

    def __init__(self, site: Site) -> None:
        self._monitoring = site.monitoring

    async def health(self, request: web.Request) -> web.Response:
        require_get(request)
        query = request.query
        reason = await self._monitoring.health.health(
            query.getall("exclude", ()), serializable=query.get("serializable") == "true"
        )
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason})
        return web.Response(status=503 if reason else 200, text=body.decode())

    async def checks(self, request: web.Request) -> web.Response:
        """Run all checks of /livez or /readyz, or only the one named in the path."""
        require_get(request)
        report = await self._monitoring.health.report(
            request.match_info["page"],
            request.query.getall("exclude", ()),
            only=request.match_info.get("check", ""),
            verbose="verbose" in request.query,
        )
        if report is None:
            return await not_found(request)
        return web.Response(status=200 if report.ok else 503, text=report.text)

    async def metrics(self, request: web.Request) -> web.Response:
        require_get(request, or_head=True)
        body = await connection_of(request).schedule(self._monitoring.metrics)
        return web.Response(body=body, headers={"Content-Type": METRICS_TYPE})

    async def version(self, request: web.Request) -> web.Response:
        require_get(request)
        return _json(VERSIONS)

    async def variables(self, request: web.Request) -> web.Response:
        require_get(request)
        return _json(await connection_of(request).schedule(self._monitoring.variables))

    async def history(self, request: web.Request) -> web.Response:
        require_get(request)
        return _json(await connection_of(request).schedule(self._monitoring.history))


def redirect(location: str) -> Handler:
    async def handler(_request: web.Request) -> web.Response:
        return web.Response(status=301, headers={"Location": location})

    return handler


def _json(value: object) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json")
