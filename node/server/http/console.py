"""The files of the web console, which every member serves at /ui/.

The files are in the folder `node/server/http/static`. A browser loads them and then calls the API
like any other client, so they contain no secrets and need no login.
"""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import Mapping
from functools import cache, cached_property
from pathlib import Path
from typing import NamedTuple

from esker.node.server.http.http1 import words
from esker.node.server.http.pages import NOT_ALLOWED, NOT_FOUND, Page

FOLDER = Path(__file__).resolve().with_name("static")

KINDS = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}
"""The types of the files that browsers may load. Other files in the folder are not served."""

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
"""The Content-Security-Policy. The browser then runs no script and loads no file that does not come
from this member. The last two rules forbid scripts to parse text as HTML, so a value in the store
can never become a part of the page.
"""

HEADERS = (
    f"Content-Security-Policy: {POLICY}\r\n"
    "X-Content-Type-Options: nosniff\r\n"
    "Referrer-Policy: no-referrer\r\n"
    "Cache-Control: no-cache\r\n"
    "Vary: Accept-Encoding\r\n"
)

_COMPRESSED_ALREADY = (".woff2",)


class File(NamedTuple):
    """A file as it is sent. `packed` is its content in gzip, or None if that saves nothing."""

    kind: str
    content: bytes
    packed: bytes | None
    etag: str


class Console:
    """The files below FOLDER. A file is read when it is first needed, and again when it has
    changed.
    """

    @cached_property
    def _paths(self) -> dict[str, Path]:
        """Each file by its path below /ui/."""
        return {
            path.relative_to(FOLDER).as_posix(): path
            for path in FOLDER.rglob("*")
            if path.suffix in KINDS
        }

    def get(self, method: str, path: str, headers: Mapping[str, str]) -> Page:
        """Return the answer for a path that begins with /ui."""
        if method not in ("GET", "HEAD"):
            return NOT_ALLOWED
        if path == "/ui":
            return Page(301, b"", headers="Location: /ui/\r\n")
        found = self._paths.get(path.removeprefix("/ui/") or "index.html")
        if found is None:
            return NOT_FOUND
        file = _read(found, found.stat().st_mtime_ns)
        lines = f"{HEADERS}ETag: {file.etag}\r\n"
        if file.etag.lower() in words(headers.get("if-none-match", "")):
            return Page(304, file.content, file.kind, lines)
        if file.packed is not None and "gzip" in words(headers.get("accept-encoding", "")):
            return Page(200, file.packed, file.kind, f"{lines}Content-Encoding: gzip\r\n")
        return Page(200, file.content, file.kind, lines)


@cache
def _read(path: Path, _changed: int) -> File:
    content = path.read_bytes()
    packed = None if path.suffix in _COMPRESSED_ALREADY else gzip.compress(content, mtime=0)
    # The tag is weak, because it stands for the file and for its compressed form.
    etag = f'W/"{hashlib.sha256(content).hexdigest()[:20]}"'
    return File(KINDS[path.suffix], content, packed, etag)
