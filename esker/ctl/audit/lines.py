"""Reads the lines of an audit log."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from typing import Annotated, Any

import msgspec
import zstandard

READ_ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error, zstandard.ZstdError)


class Line(msgspec.Struct, gc=False):
    """A line about a revision has a `history`, and one about a call has a `method`. One with
    `lost` stands for so many that were dropped.
    """

    time: Annotated[datetime, msgspec.Meta(tz=True)]
    member: str = ""
    user: str = ""
    client: str = ""
    revision: int = 0
    proposal: str = ""
    lease: str = ""

    history: str = ""
    cause: str = ""
    changes: tuple[tuple[str, str], ...] = ()
    part: tuple[int, int] | None = None

    method: str = ""
    result: str = ""
    keys: tuple[str, ...] = ()
    ranges: tuple[tuple[str, str], ...] = ()
    deleted: int = 0
    lost: int = 0


class NoAuditLog(ValueError):
    """A file has whole lines, but none of an audit log."""


def read_lines(file: io.BufferedReader) -> Iterator[Line]:
    """Skip the ordinary log, which may share the stream, and lines that a crash has cut short.

    Raises READ_ERRORS and NoAuditLog.
    """
    decode = msgspec.json.Decoder(Line).decode
    has_text = has_lines = False
    for text in _decompressed(file):
        has_text = has_text or (text.endswith(b"\n") and not text.isspace())
        try:  # A truncation or tar leaves zeros before a line, and an editor a byte order mark.
            line = decode(text.rpartition(b"\0")[2].removeprefix(BOM_UTF8))
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue
        if line.history or line.method or line.lost:
            has_lines = True
            yield line
    if has_text and not has_lines:
        raise NoAuditLog


def _decompressed(file: io.BufferedReader) -> Iterable[bytes]:
    start = file.peek(5)
    formats: dict[bytes, Callable[[Any], Iterable[Any]]] = {
        b"\x1f\x8b": gzip.open,
        b"BZh": bz2.open,
        b"\xfd7zXZ": lzma.open,
        zstandard.FRAME_HEADER: _zstd_lines,
        b"\x50\x2a\x4d\x18": _zstd_lines,  # pzstd begins with a skippable frame.
    }
    return next((read(file) for magic, read in formats.items() if start.startswith(magic)), file)


def _zstd_lines(file: io.BufferedReader) -> Iterator[bytes]:
    """The library's own reader would not notice that the file is cut short."""
    frame, rest = None, b""
    while data := (frame and frame.unused_data) or file.read(1 << 14):
        if frame is None or frame.eof:
            frame = zstandard.ZstdDecompressor().decompressobj()
        *lines, rest = (rest + frame.decompress(data)).split(b"\n")
        yield from (line + b"\n" for line in lines)
    if frame and not frame.eof:
        raise EOFError("it is cut short")
    yield rest
