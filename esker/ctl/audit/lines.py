"""Reads the lines of an audit log."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Annotated, Any

import msgspec
import zstandard

READ_ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error, zstandard.ZstdError)

_DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda file: io.BufferedReader(
        zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True)
    ),
}


class Line(msgspec.Struct, gc=False):
    """A line about a revision has a `history`, and one about a call has a `method`."""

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


def read_lines(file: io.BufferedReader) -> Iterator[Line]:
    """Skip the ordinary log, which may share the stream, and lines that a crash has cut short.

    Raises READ_ERRORS.
    """
    start = file.peek(5)
    decompress = next(
        (how for magic, how in _DECOMPRESSORS.items() if start.startswith(magic)), None
    )
    decode = msgspec.json.Decoder(Line).decode
    for text in decompress(file) if decompress else file:
        try:
            line = decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue
        if line.history or line.method:
            yield line
