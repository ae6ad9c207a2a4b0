"""The loops over rows, against code that handles one row at a time.

Under `make compiled`, every check runs on the C function and on its Python twin.
"""

from __future__ import annotations

import platform
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.mvcc import row_loops
from esker.mvcc.lmdb.checksums import seal
from esker.mvcc.revision import row_key
from esker.node.runtime.build import build_name
from tests.property.test_protobuf import sized

TWINS = {each.__name__: each for each in row_loops.IN_PYTHON}
NUMBERS = st.integers(-(2**63), 2**63 - 1)
VALUES = st.binary(max_size=40) | st.sampled_from([127, 128, 16383, 16384, 1 << 21]).map(bytes)


def both(name: str, *arguments: Any) -> Any:
    """Return the result on which a function and its twin agree, or ValueError if both raise it."""
    results = []
    for function in (getattr(row_loops, name), TWINS[name]):
        try:
            results.append(function(*arguments))
        except ValueError:
            results.append(ValueError)
    assert results[0] == results[1]
    return results[0]


def test_the_compiled_build_uses_the_extension() -> None:
    expected = build_name() == "compiled" and platform.machine() == "x86_64"
    assert {getattr(row_loops, name) is not twin for name, twin in TWINS.items()} == {expected}


@given(st.lists(st.tuples(NUMBERS, NUMBERS)))
def test_row_keys(revisions: list[tuple[int, int]]) -> None:
    assert both("row_keys", revisions) == [row_key(*each) for each in revisions]


@given(st.lists(st.tuples(st.binary(), VALUES), min_size=1, max_size=5), st.data())
def test_any_flipped_bit_is_noticed(rows: list[tuple[bytes, bytes]], data: st.DataObject) -> None:
    sealed = seal(rows)
    assert both("all_intact", sealed)
    index = data.draw(st.integers(0, len(rows) - 1))
    whole, split = bytearray(b"".join(sealed[index])), len(sealed[index][0])
    whole[data.draw(st.integers(0, len(whole) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    sealed[index] = bytes(whole[:split]), bytes(whole[split:])
    assert not both("all_intact", sealed)


@given(st.lists(st.integers(0, 2**32 - 1)), st.binary())
def test_sum_checksums(checksums: list[int], value: bytes) -> None:
    rows = [(b"key", value + each.to_bytes(4, "little")) for each in checksums]
    assert both("sum_checksums", [*rows, (b"empty", b""), (b"short", b"\7")]) == sum(checksums) + 7


@given(st.lists(VALUES, max_size=5), st.binary(min_size=1, max_size=40))
def test_join_kvs(messages: list[bytes], head: bytes) -> None:
    rows = [head + each for each in messages]
    assert both("join_kvs", rows, len(head)) == b"".join(sized(2, each) for each in messages)
    assert both("join_kvs", [*rows, head[1:]], len(head)) is ValueError


@pytest.mark.parametrize("name", ["all_intact", "sum_checksums"])
@pytest.mark.parametrize("rows", [None, [None], [(b"key",)], [(b"key", None)]])
def test_anything_but_rows_is_an_error(name: str, rows: object) -> None:
    with pytest.raises((TypeError, ValueError)):
        getattr(row_loops, name)(rows)
