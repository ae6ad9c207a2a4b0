"""The bytes of log entries: requests of this version can be decoded, other bytes are rejected."""

from __future__ import annotations

import msgspec
import pytest

from esker.node.api.messages import PutRequest
from esker.node.apply.requests import decode, encode


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01",
        b"\x00" + bytes(8) + b"\x80",
        b"\xff" + bytes(8) + b"\x80",
        b"\x01" + bytes(8),
        b"\x01" + bytes(8) + b"\x90",
        encode(1, PutRequest(b"a"))[:-1],
        encode(1, PutRequest(b"a")) + b"\0",
        b"\x01" + bytes(8) + msgspec.msgpack.encode({"key": 1}),
        b"\x03" + bytes(8) + msgspec.msgpack.encode({"success": [None]}),
    ],
)
def test_bytes_that_are_no_request_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r".+"):
        decode(data)


def test_unknown_fields_of_a_later_version_are_skipped() -> None:
    data = b"\x01" + bytes(8) + msgspec.msgpack.encode({"key": b"a", "later": [1]})
    assert decode(data) == (0, PutRequest(b"a"))
