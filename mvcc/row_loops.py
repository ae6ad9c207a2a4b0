"""The innermost loops of a list and of the scan at startup.

mypyc gains nothing here, because the time goes into the objects that are created for each row. So
on x86-64, the compiled build replaces these functions with their twins in `_row_loops.c`.
`tests/property/test_row_loops.py` holds the two to the same results.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import lru_cache
from importlib import import_module

from google_crc32c import value as crc32c

from esker.mvcc.varint import write_varint

INTACT = 0x48674BC7
"""The CRC-32C of any bytes that end in their own CRC-32C."""

_pack_row_key = struct.Struct(">qcq").pack


def row_keys(revisions: list[tuple[int, int]]) -> list[bytes]:
    """Return the `revision.row_key` of each (main, sub)."""
    return [_pack_row_key(main, b"_", sub) for main, sub in revisions]


def all_intact(rows: list[tuple[bytes, bytes]]) -> bool:
    """Return whether each stored (key, value) ends in its checksum; see `lmdb/checksums.py`."""
    return {crc32c(key + stored) for key, stored in rows} <= {INTACT}


def sum_checksums(rows: list[tuple[bytes, bytes]]) -> int:
    """Add up the last four bytes of each value, as little-endian numbers."""
    return sum([int.from_bytes(stored[-4:], "little") for _, stored in rows])


def join_kvs(rows: list[bytes], skip: int) -> bytes:
    """Encode the rows as the field `kvs` of a RangeResponse, without their first `skip` bytes.

    Raises ValueError if a row is shorter than that.
    """
    return b"".join([_kvs_tag(len(row) - skip) + row[skip:] for row in rows])


@lru_cache(4096)
def _kvs_tag(size: int) -> bytes:
    if size < 0:
        raise ValueError("a row is too short")
    return b"\x12" + write_varint(size)


IN_PYTHON = (row_keys, all_intact, sum_checksums, join_kvs)

with suppress(ImportError):
    _in_c = import_module("esker.mvcc._row_loops")
    row_keys, all_intact = _in_c.row_keys, _in_c.all_intact
    sum_checksums, join_kvs = _in_c.sum_checksums, _in_c.join_kvs
