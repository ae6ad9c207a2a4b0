"""The layout of a row key, and invalid ones."""

from __future__ import annotations

import pytest

from esker.mvcc.errors import CorruptionError
from esker.mvcc.revision import (
    decode_row_key,
    row_key,
    tombstone_key,
)


def test_bytes_of_a_row_key():
    assert row_key(258, 3) == b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03"
    assert tombstone_key(258, 3) == row_key(258, 3) + b"t"


@pytest.mark.parametrize(
    "key",
    [
        b"",
        row_key(1, 1)[:-1],
        row_key(1, 1) + b"x",
        tombstone_key(1, 1) + b"t",
        row_key(1, 1).replace(b"_", b"-"),
        b"\xff" + row_key(1, 1)[1:],
        row_key(1, 1)[:9] + b"\xff" * 8,
    ],
)
def test_other_keys_are_corruption(key):
    with pytest.raises(CorruptionError):
        decode_row_key(key)
