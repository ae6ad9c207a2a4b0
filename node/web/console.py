"""Serves the web console at /ui/.

The console is a set of static files that call the JSON API like any other client, so loading them
requires no authentication.
"""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

from esker.node.web.response import NOT_FOUND, Response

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


def file(name: str, asked: Mapping[str, str]) -> Response:
    """Respond to a GET of a file under FOLDER. `asked` has the request's headers."""
    path = _paths().get(name or "index.html")
    if path is None:
        return NOT_FOUND
    found = _read(path, path.stat().st_mtime_ns)
    headers = HEADERS | {"ETag": found.etag, "Vary": "Accept-Encoding"}
    if found.etag in asked.get("if-none-match", ""):
        return Response(304, headers)
    headers["Content-Type"] = CONTENT_TYPES[path.suffix]
    if found.gzipped is not None and "gzip" in asked.get("accept-encoding", ""):
        return Response(200, headers | {"Content-Encoding": "gzip"}, found.gzipped)
    return Response(200, headers, found.content)


@cache
def _paths() -> dict[str, Path]:
    """Every file that may be served. A lookup here rules out path traversal."""
    paths = (path for path in FOLDER.rglob("*") if path.suffix in CONTENT_TYPES)
    return {path.relative_to(FOLDER).as_posix(): path for path in paths}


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
