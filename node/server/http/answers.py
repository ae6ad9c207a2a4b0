"""Writes the bytes of HTTP/1.1 answers: the status line, the headers and the body.

Most answers begin with the same headers. Their bytes are prepared once a second, not for each
answer. A unary call is a call of a method with one request and one response.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence

from esker.node.api.status import REASONS, ErrorStatus
from esker.node.server.http.request import Request, cors_headers

JSON = "application/json"
TEXT = "text/plain; charset=utf-8"

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"

_FROM_METHOD = "Grpc-Metadata-Content-Type: application/grpc\r\n"
"""A header in every response of an API method. etcd's gateway sends it, too."""


class Answers:
    """Writes the answers to requests.

    `ok` and `chunked` are the prepared bytes with which most answers begin. `ok` begins an answer
    in one piece, and the length of the body follows. `chunked` begins an answer in chunks. Both
    contain the date, so `set_date` prepares them again once a second.
    """

    def __init__(self, origins: Collection[str]) -> None:
        self._cors = cors_headers(origins, None)
        self._date = ""
        self.ok = self.chunked = b""
        self.set_date(0)

    def set_date(self, seconds: float) -> None:
        """Set the date of all later answers. `seconds` is the time since the epoch."""
        self._date = time.strftime("Date: %a, %d %b %Y %H:%M:%S GMT\r\n", time.gmtime(seconds))
        begin = self._head(200, JSON, self._cors + _FROM_METHOD)
        self.ok = f"{begin}Content-Length: ".encode()
        self.chunked = f"{begin}Transfer-Encoding: chunked\r\n\r\n".encode()

    def _head(self, status: int, kind: str, headers: str) -> str:
        content = f"Content-Type: {kind}\r\n" if kind else ""
        return f"HTTP/1.1 {status} {REASONS[status]}\r\n{content}{headers}{self._date}"

    def response(self, request: Request, body: bytes) -> bytes:
        """Return the answer that holds the whole response of an API method."""
        if request.plain:
            return b"%b%d\r\n\r\n%b" % (self.ok, len(body), body)
        return self.whole(request, 200, body, headers=_FROM_METHOD)

    def whole(
        self,
        request: Request,
        status: int,
        body: bytes,
        kind: str = JSON,
        headers: str = "",
        *,
        last: bool = False,
    ) -> bytes:
        """Return an answer whose length is known.

        `headers` are lines beyond the usual ones. With `last`, the connection ends after the
        answer, even if the client has asked to keep it open. The status 304 tells the client to
        use its copy of `body`, which is not sent.
        """
        if last or not request.keep_alive:
            headers += "Connection: close\r\n"
        head = self._head(status, kind, request.cors + headers)
        written = b"" if request.method == "HEAD" or status == 304 else body
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode("latin-1") + written

    def refusal(
        self, request: Request, refusal: ErrorStatus, body: bytes = b"", *, last: bool = False
    ) -> bytes:
        """Return the answer for an error. Without `body`, the error has the form that it has in
        unary calls.
        """
        headers = f"WWW-Authenticate: {refusal.text}\r\n" if refusal.status == 401 else ""
        body = body or refusal.body()
        return self.whole(request, refusal.status, body, headers=headers, last=last)

    def upgrade(self, request: Request, headers: str) -> bytes:
        """Return the answer that accepts a change of protocol. `headers` name the new protocol."""
        start = "HTTP/1.1 101 Switching Protocols\r\n"
        return f"{start}{headers}{request.cors}{self._date}\r\n".encode("latin-1")

    def malformed(self) -> bytes:
        """Return the last answer for a client that does not send HTTP/1.1."""
        head = self._head(400, TEXT, self._cors + "Connection: close\r\n")
        return f"{head}Content-Length: 12\r\n\r\nBad Request\n".encode()

    def begin(self, request: Request) -> bytes:
        """Return the head of an answer that is written in parts."""
        if request.plain:
            return self.chunked
        headers = request.cors + _FROM_METHOD
        if not request.keep_alive:
            headers += "Connection: close\r\n"
        if not request.http10:
            headers += "Transfer-Encoding: chunked\r\n"
        return f"{self._head(200, JSON, headers)}\r\n".encode()


_COPIED_BYTES_MAX = 1 << 20
"""Parts up to this size are joined and written together. To copy a larger part would take longer
than a second write.
"""


class PartialAnswer:
    """An answer that is written in parts, because its length is unknown when it begins.

    Each part is a chunk. HTTP/1.0 has no chunks: there the end of the connection marks the end of
    the answer.
    """

    __slots__ = ("_answers", "_begun", "_request", "_transport")

    def __init__(self, answers: Answers, request: Request, transport: asyncio.Transport) -> None:
        self._answers = answers
        self._request = request
        self._transport = transport
        self._begun = False

    def write(self, parts: Sequence[bytes]) -> None:
        """Write all `parts`. The first call also writes the head of the answer."""
        head = b"" if self._begun else self._answers.begin(self._request)
        self._begun = True
        if self._request.http10:
            self._write(head + b"".join(parts))
            return
        pieces = [head]
        for part in parts:
            pieces.append(b"%x\r\n" % len(part))
            if len(part) > _COPIED_BYTES_MAX:
                self._write(b"".join(pieces))
                self._write(part)
                pieces = []
            else:
                pieces.append(part)
            pieces.append(b"\r\n")
        self._write(b"".join(pieces))

    def end(self) -> None:
        """End the answer. Nothing may be written after this."""
        last = b"" if self._request.http10 else b"0\r\n\r\n"
        self._write(last if self._begun else self._answers.begin(self._request) + last)

    def fail(self, refusal: ErrorStatus, body: bytes) -> None:
        """End the answer with an error, which `body` describes.

        If nothing was written before, the answer also has the status of the error. Otherwise the
        client already has another status, and `body` is only the last part.
        """
        if self._begun:
            self.write([body])
            self.end()
        else:
            self._write(self._answers.refusal(self._request, refusal, body))

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)
