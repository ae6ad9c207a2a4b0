"""The numbers and structures of bbolt's file format. The docstring of the package explains them."""

from __future__ import annotations

import struct

MAGIC = 0xED0CDAED
VERSION = 2

BRANCH, LEAF, META, FREELIST = 1, 2, 4, 16
"""The kinds of pages."""
BUCKET_FLAG = 1
"""The flag of a leaf element whose value is the header of a bucket."""

HEADER = struct.Struct("<QHHI")
LEAF_ELEMENT = struct.Struct("<IIII")
BRANCH_ELEMENT = struct.Struct("<IIQ")
BUCKET = struct.Struct("<QQ")
"""The header of a bucket: its root page (0: an inline page follows), and a counter."""
META_FIELDS = struct.Struct("<IIIIQQQQQ")
"""The fields of a meta page: magic number, version, page size, flags, header of the root bucket
(two numbers), page of the freelist, number of pages, number of the transaction.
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
