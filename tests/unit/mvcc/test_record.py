"""KEY rows round-trip, and a truncated row is corruption."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from esker.mvcc.errors import CorruptionError
from esker.mvcc.record import (
    decode_head,
    decode_put,
    decode_tombstone,
    encode_put,
    encode_tombstone,
    message_of,
)
from esker.mvcc.revision import (
    decode_row_key,
    row_key,
    tombstone_key,
)
from esker.node.files.etcd_files.rows import EtcdKeyValue
from esker.protocol.codec.protobuf import writer
from esker.protocol.kv import KeyValue

INT64 = st.integers(-(2**63), 2**63 - 1)


@example((128, 1 << 21, 300), 1, b"k", b"")
@example((127, 128, 1), 0, b"k", b"v")
@given(
    st.tuples(*[INT64.filter(bool)] * 3),
    INT64,
    st.binary(min_size=1, max_size=200),
    st.binary(max_size=200),
)
def test_a_put_round_trips_and_contains_its_message(numbers, lease, key, value):
    create, main, version = numbers
    row = encode_put(key, value, create, main, version, lease)
    assert decode_put(main, row) == KeyValue(key, value, create, main, version, lease)
    assert decode_head(row) == (create, version, lease, key)
    message = writer(EtcdKeyValue)(EtcdKeyValue(key, create, main, version, value, lease))
    assert message_of(row_key(2, 0), row) == message


@pytest.mark.parametrize("size", [1, 126, 127, 128, 129, 16383, 16384, 1 << 21])
def test_a_tombstone_round_trips(size):
    key = b"\x81" * size
    assert encode_tombstone(key) == writer(EtcdKeyValue)(EtcdKeyValue(key))
    assert decode_tombstone(encode_tombstone(key)) == key


@pytest.mark.parametrize("cut", [0, 1, 30, 40])
def test_a_row_truncated_in_the_header_or_key_is_corruption(cut):
    row = encode_put(b"kk", b"", 2, 2, 1, 0)
    with pytest.raises(CorruptionError):
        decode_head(row[:cut])


@pytest.mark.parametrize("row", [b"", b"\x0a", b"\x0a\x02k", b"key"])
def test_an_invalid_tombstone_is_corruption(row):
    with pytest.raises(CorruptionError):
        decode_tombstone(row)


# -- row keys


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
