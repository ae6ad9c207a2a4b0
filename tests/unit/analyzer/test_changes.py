"""Decodes what the real encoders of both databases write."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.analyzer.changes import BadRow, esker_changes, etcd_changes, main_of
from esker.mvcc.record import encode_put, encode_tombstone
from esker.mvcc.revision import row_key, tombstone_key
from tests.unit.analyzer.story import etcd_put

INT64 = st.integers(0, 2**63 - 1)


@given(
    st.tuples(INT64, INT64, INT64),
    st.binary(min_size=1, max_size=300),
    st.binary(max_size=300),
    INT64,
)
def test_both_formats(numbers: tuple[int, int, int], key: bytes, value: bytes, lease: int) -> None:
    create, main, version = numbers
    revision, deleted = row_key(main, 3), tombstone_key(main, 4)
    ours = encode_put(key, value, create, main, version, lease)
    theirs = etcd_put(numbers, key, value, lease)
    assert esker_changes([(revision, ours), (deleted, encode_tombstone(key))]) == [
        (revision, key, value, lease, 17 + len(ours) + 4),
        (deleted, key, None, 0, 18 + len(encode_tombstone(key)) + 4),
    ]
    assert etcd_changes([(revision, theirs), (deleted, etcd_put((0, 0, 0), key, b"", 0))]) == [
        (revision, key, value, lease, 17 + len(theirs)),
        (deleted, key, None, 0, 18 + len(etcd_put((0, 0, 0), key, b"", 0))),
    ]


@pytest.mark.parametrize("decode", [esker_changes, etcd_changes])
@given(record=st.binary(max_size=60))
def test_damaged_rows_are_rejected_or_decoded(decode: Callable[..., object], record: bytes) -> None:
    try:
        changes = decode([(row_key(5, 0), record)])
    except BadRow as error:
        assert str(error)
    else:
        assert all(main_of(revision) == 5 for revision, *_ in changes)
