"""Serves the web console at /ui/.

The console is a set of static files that call the JSON API like any other client, so loading them
requires no authentication.
"""

from __future__ import annotations

import gzip
import hashlib
from functools import cache, cached_property
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

FOLDER = Path(__file__).resolve().with_name("static")

CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}
"""Files with other suffixes are not served."""

POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "font-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)
"""The Content-Security-Policy: the page loads nothing from other origins. The last two directives
stop scripts from parsing strings as HTML, so a stored value can never become markup.
"""

HEADERS = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    # With no-referrer, some browsers send `Origin: null`, which the member rejects.
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-cache",
}


class Console:
    """The handlers for the files under FOLDER."""

    @cached_property
    def _paths(self) -> dict[str, Path]:
        """Every file that may be served. A lookup here rules out path traversal."""
        return {
            path.relative_to(FOLDER).as_posix(): path
            for path in FOLDER.rglob("*")
            if path.suffix in CONTENT_TYPES
        }

    async def root(self, request: web.Request) -> web.Response:
        """Redirect browsers to the console. Other clients get 404, as they do from etcd."""
        if request.method == "GET" and "text/html" in request.headers.get("Accept", ""):
            return web.Response(status=302, headers={"Location": "/ui/", "Vary": "Accept"})
        return await not_found(request)

    async def file(self, request: web.Request) -> web.Response:
        require_get(request, or_head=True)
        path = self._paths.get(request.match_info["file"] or "index.html")
        if path is None:
            return await not_found(request)
        # FileResponse would open a second descriptor per connection, which the connection limit
        # does not allow for, and would queue behind the member's own work in the thread pool.
        file = _read(path, path.stat().st_mtime_ns)
        headers = HEADERS | {"ETag": file.etag, "Vary": "Accept-Encoding"}
        if file.etag in request.headers.get("If-None-Match", ""):
            return web.Response(status=304, headers=headers)
        headers["Content-Type"] = CONTENT_TYPES[path.suffix]
        if file.gzipped is not None and "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=file.gzipped, headers=headers | {"Content-Encoding": "gzip"})
        return web.Response(body=file.content, headers=headers)


def require_get(request: web.Request, *, or_head: bool = False) -> None:
    if request.method != "GET" and not (or_head and request.method == "HEAD"):
        raise web.HTTPMethodNotAllowed(request.method, ["GET"], text="Method Not Allowed\n")


async def not_found(_request: web.Request) -> web.Response:
    return web.Response(status=404, text="404 page not found\n")


class _File(NamedTuple):
    content: bytes
    gzipped: bytes | None
    etag: str


@cache
def _read(path: Path, _mtime: int) -> _File:
    content = path.read_bytes()
    gzipped = None if path.suffix == ".woff2" else gzip.compress(content, mtime=0)
    # The tag is weak because it covers both encodings.
    return _File(content, gzipped, f'W/"{hashlib.sha256(content).hexdigest()[:20]}"')
