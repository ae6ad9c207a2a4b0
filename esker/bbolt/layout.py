"""Constants and structs of the bbolt file format, which the package docstring describes."""

from __future__ import annotations

import struct
from typing import Final

MAGIC = 0xED0CDAED
VERSION = 2

BRANCH, LEAF, META = 1, 2, 4
"""Page kinds."""
BUCKET_FLAG = 1
"""Marks a leaf element whose value is a bucket header."""

HEADER = struct.Struct("<QHHI")
ELEMENT_BYTES: Final = 16
BRANCH_ELEMENT = struct.Struct("<IIQ")
BUCKET = struct.Struct("<QQ")
"""A bucket header: root page (0 if an inline page follows) and sequence number."""
META_FIELDS = struct.Struct("<IIIIQQQQQ")
"""A meta page: magic, version, page size, flags, root bucket header (two fields), freelist page,
page count, transaction ID.
"""
CHECKSUM = struct.Struct("<Q")

Row = tuple[bytes, bytes]


def fnv_1a(data: bytes) -> int:
    """Return the checksum of a meta page's fields.

    >>> hex(fnv_1a(b"a"))
    '0xaf63dc4c8601ec8c'
    """
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
