"""Revisions, and their encoding as row keys.

`main` numbers the transaction and `sub` the change within it:

    main  8 bytes   '_'   sub  8 bytes   ['t']        big-endian, so rows sort by revision

    00 00 00 00 00 00 00 05  5f  00 00 00 00 00 00 00 00       the first change of transaction 5
    00 00 00 00 00 00 00 05  5f  00 00 00 00 00 00 00 01  74   its second change, a tombstone
"""

from __future__ import annotations

from typing import Final, NamedTuple

from librt.strings import BytesWriter, read_i64_be, write_i64_be

from esker.mvcc.errors import CorruptionError

ROW_KEY_BYTES: Final = 17
TOMBSTONE_MARK: Final = b"t"
MARK_AT: Final = 8
_MARK: Final = 0x5F


class Revision(NamedTuple):
    """Change number `sub` (from 0) of transaction `main`. Ordered by main, then sub.

    >>> Revision(5, 0) < Revision(5, 1) < Revision(6, 0)
    True
    """

    main: int
    sub: int


def row_key(main: int, sub: int) -> bytes:
    """Return the 17-byte row key of a put.

    >>> row_key(5, 1).hex()
    '00000000000000055f0000000000000001'
    """
    out = BytesWriter()
    write_i64_be(out, main)
    out.append(_MARK)
    write_i64_be(out, sub)
    return out.getvalue()


def tombstone_key(main: int, sub: int) -> bytes:
    """Return the 18-byte row key of a delete.

    >>> is_tombstone(tombstone_key(5, 1)), is_tombstone(row_key(5, 1))
    (True, False)
    """
    return row_key(main, sub) + TOMBSTONE_MARK


def is_tombstone(key: bytes) -> bool:
    """Return whether a valid row key is a tombstone's."""
    return len(key) != ROW_KEY_BYTES


def decode_row_key(key: bytes) -> Revision:
    """Decode a row key. Raises CorruptionError if it is invalid.

    >>> decode_row_key(tombstone_key(5, 1))
    Revision(main=5, sub=1)
    """
    return Revision(main_of(key), sub_of(key))


def main_of(key: bytes) -> int:
    """Like `decode_row_key`, for only the transaction."""
    if len(key) == ROW_KEY_BYTES or key[ROW_KEY_BYTES:] == TOMBSTONE_MARK:
        main: int = read_i64_be(key, 0)
        if key[MARK_AT] == _MARK and main >= 0 and sub_of(key) >= 0:
            return main
    raise CorruptionError(f"invalid row key: {key.hex()}")


def sub_of(key: bytes) -> int:
    """Return the number of the change in a valid row key."""
    return read_i64_be(key, MARK_AT + 1)


def first_row_key(main: int) -> bytes:
    """Return a scan bound that sorts after all earlier revisions and before every row of `main`.

    >>> row_key(4, 9) < first_row_key(5) < row_key(5, 0)
    True
    """
    out = BytesWriter()
    write_i64_be(out, main)
    return out.getvalue()


def last_gap(before: Revision, keys: list[bytes]) -> int:
    """Return the last revision in which a row does not follow the one `before` it, or 0.

    `keys` are valid row keys. Without a gap, each is the next change of the same transaction or
    the first of the next one.

    >>> last_gap(Revision(4, 7), [row_key(5, 0), row_key(5, 1), row_key(6, 0)])
    0
    >>> last_gap(Revision(4, 7), [row_key(6, 0), row_key(7, 1), row_key(8, 0)])
    7
    """
    gap, (last_main, last_sub) = 0, before
    for key in keys:
        main, sub = main_of(key), sub_of(key)
        follows = (main == last_main and sub == last_sub + 1) if sub else main == last_main + 1
        if not follows:
            gap = main
        last_main, last_sub = main, sub
    return gap
