"""The pages that every client can GET without authentication, such as /health.

Monitoring programs and people read them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from esker.node.api.version import API_VERSION, CLUSTER_VERSION, STORAGE_VERSION, VERSION
from esker.node.server.health import Health
from esker.node.server.http.answers import JSON, TEXT

METRICS = "text/plain; version=0.0.4; charset=utf-8"

VERSIONS = {
    "etcdserver": API_VERSION,
    "etcdcluster": CLUSTER_VERSION,
    "storage": STORAGE_VERSION,
    "esker": VERSION,
}


class Page(NamedTuple):
    """A complete answer to a request that calls no method of the API. `headers` are additional
    header lines.
    """

    status: int
    body: bytes
    kind: str = TEXT
    headers: str = ""


NOT_FOUND = Page(404, b"404 page not found\n")
NOT_ALLOWED = Page(405, b"Method Not Allowed\n", headers="Allow: GET\r\n")
TO_CONSOLE = Page(302, b"", headers="Location: /ui/\r\nVary: Accept\r\n")
"""The answer to a browser that opens the root. Other clients get 404 there, as from etcd."""


class Pages:
    """The pages on the client URLs or on the metrics URLs. Both have the pages for health and
    metrics.

    Only the client URLs also have /version, /debug/vars and the console. For them, `values()`
    returns the variables that /debug/vars shows, and `console(method, path, headers)` returns a
    file of the console. `metrics()` returns the text for Prometheus.
    """

    def __init__(
        self,
        health: Health,
        metrics: Callable[[], bytes],
        values: Callable[[], Mapping[str, object]] | None = None,
        console: Callable[[str, str, Mapping[str, str]], Page] | None = None,
    ) -> None:
        self._health = health
        self._metrics = metrics
        self._values = values
        self._console = console

    async def get(
        self, method: str, path: str, query: Mapping[str, list[str]], headers: Mapping[str, str]
    ) -> Page:
        """Return the page for a request. `query` holds the values of each parameter, and
        `headers` the value of each header by its name in lower case.
        """
        page, _, check = path[1:].partition("/")
        if self._console is not None:
            if page == "ui":
                return self._console(method, path, headers)
            if path == "/" and method == "GET" and "text/html" in headers.get("accept", ""):
                return TO_CONSOLE
        known = path in ("/health", "/metrics") or page in ("livez", "readyz")
        if not known and (self._values is None or path not in ("/version", "/debug/vars")):
            return NOT_FOUND
        if method != "GET" and (method, page) != ("HEAD", "metrics"):
            return NOT_ALLOWED
        match page:
            case "health":
                return await self._show_health(query)
            case "metrics":
                return Page(200, self._metrics(), METRICS)
            case "version":
                return Page(200, msgspec.json.encode(VERSIONS), JSON)
            case "debug":
                assert self._values is not None
                return Page(200, msgspec.json.encode(self._values()), JSON)
        return await self._show_checks(page, check, query)

    async def _show_health(self, query: Mapping[str, list[str]]) -> Page:
        reason = await self._health.health(
            query.get("exclude", ()), serializable=query.get("serializable") == ["true"]
        )
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason})
        return Page(503 if reason else 200, body)

    async def _show_checks(self, page: str, check: str, query: Mapping[str, list[str]]) -> Page:
        """Run all checks of /livez or /readyz, or the single check that the path names."""
        exclude, verbose = query.get("exclude", ()), "verbose" in query
        report = await self._health.report(page, exclude, only=check, verbose=verbose)
        if report is None:
            return NOT_FOUND
        return Page(200 if report.ok else 503, report.text.encode())
