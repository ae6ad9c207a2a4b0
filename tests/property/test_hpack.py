"""The decoder of header blocks, compared with the encoder of the package hpack."""

from __future__ import annotations

import hpack
import pytest
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hypothesis import given
from hypothesis import strategies as st

from esker.node.server.grpc.http2.hpack import (
    STATIC_TABLE,
    HpackDecoder,
    HpackError,
    decode_huffman,
)

NAMES = st.sampled_from([name for name, _ in STATIC_TABLE]) | st.binary(min_size=1, max_size=20)
HEADERS = st.lists(st.tuples(NAMES, st.binary(max_size=40), st.booleans()), max_size=8)


@given(st.binary(max_size=100))
def test_huffman(text: bytes) -> None:
    encoder = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
    assert decode_huffman(encoder.encode(text)) == text


@given(st.lists(st.tuples(HEADERS, st.booleans(), st.sampled_from([None, 0, 100, 4096]))))
def test_blocks_of_one_connection(blocks: list[tuple[list, bool, int | None]]) -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder()
    for headers, huffman, size in blocks:
        if size is not None:
            encoder.header_table_size = size
        fields = [
            hpack.NeverIndexedHeaderTuple(name, value)
            if sensitive
            else hpack.HeaderTuple(name, value)
            for name, value, sensitive in headers
        ]
        block = encoder.encode(fields, huffman)
        found = decoder.decode(block)
        assert [(each.name, each.value) for each in found] == [each[:2] for each in headers]
        assert all(each.start < each.end <= len(block) for each in found)


@given(st.binary(max_size=60))
def test_any_bytes_are_fields_or_an_error(block: bytes) -> None:
    try:
        HpackDecoder().decode(block)
    except HpackError:
        return
    try:
        hpack.Decoder().decode(block)
    except hpack.HPACKDecodingError as error:
        # That package refuses a change of the table's size behind a field, or a trailing one.
        assert "resize" in str(error) or "size" in str(error), error


@pytest.mark.parametrize("block", [b"\x80", b"\xbe", b"\x00\x05ab", b"\x3f\xff\xff\xff\xff\x7f"])
def test_broken_blocks(block: bytes) -> None:
    with pytest.raises(HpackError):
        HpackDecoder().decode(block)
