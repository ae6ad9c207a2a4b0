"""This package's rows in the META table. After a restart they reveal an unfinished compaction."""

from __future__ import annotations

import struct

SCHEDULED_COMPACTED_REV = b"scheduledCompactedRev"
"""The revision of the last accepted compaction, whose dead rows may still be stored."""
FINISHED_COMPACTED_REV = b"finishedCompactedRev"
"""The revision of the last compaction that has deleted all its rows."""

_INT64 = struct.Struct(">q")


def encode_int(number: int) -> bytes:
    """
    >>> encode_int(258).hex()
    '0000000000000102'
    """
    return _INT64.pack(number)


def decode_int(row: bytes) -> int:
    """
    >>> decode_int(encode_int(258))
    258
    """
    return int(_INT64.unpack(row)[0])
