"""The limit on JSON values, and splitting a stream into messages."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable
from typing import Any

import pytest

from esker.node.codec.json_codec import decoder
from esker.node.codec.json_text import VALUES_MAX, split_messages
from esker.protocol.messages import Compare, PutRequest, TxnRequest, WatchRequest
from esker.protocol.status import MalformedMessage

READ = {"request_range": {"key": "YQ=="}}


def nested(width: int, depth: int) -> dict[str, Any]:
    """A transaction of transactions of reads."""
    inner = READ if depth == 1 else {"request_txn": nested(width, depth - 1)}
    return {"success": [inner] * width}


COSTLY = {
    "unknown fields": b"{%b}" % b",".join(b'"%d":1' % number for number in range(50_000)),
    "the same field": b"{%b}" % b",".join([b'"key":"YQ=="'] * 50_000),
    "nested objects": b'{"a":' * 50_000,
    "nested reads": json.dumps(nested(25, 3)).encode(),
}


@pytest.mark.parametrize("text", COSTLY.values(), ids=COSTLY)
def test_a_body_with_too_many_values_is_rejected(text: bytes) -> None:
    for read in (decoder(PutRequest), decoder(TxnRequest), lambda text: list(split_messages(text))):
        with pytest.raises(MalformedMessage, match="more than 16000 values"):
            read(text)


@pytest.mark.parametrize("encode", [str, lambda text: text.replace("/", "\\/")])
def test_a_put_of_the_largest_size_is_accepted(encode: Callable[[str], str]) -> None:
    """PHP writes "/" as "\\/", which makes base64 longer."""
    value = b"\xff" * (1_572_864 - 100)
    text = b'{"key":"YQ==","value":"%b"}' % encode(b64encode(value).decode()).encode()
    assert decoder(PutRequest)(text) == PutRequest(b"a", value)


def test_a_transaction_with_all_fields_128_times_is_accepted() -> None:
    number = {"version": "1"}
    compare = {"result": "LESS", "target": "VERSION", "key": "YQ==", "range_end": "YQ==", **number}
    flags = {"prev_kv": True, "ignore_value": True, "ignore_lease": True}
    put = {"request_put": {"key": "YQ==", "value": "YQ==", "lease": "7", **flags}}
    text = json.dumps({"compare": [compare] * 128, "success": [put] * 128, "failure": [put] * 128})
    request = decoder(TxnRequest)(text.encode())
    assert request.compare == [Compare(2, 0, b"a", version=1, range_end=b"a")] * 128
    assert len(request.success) == len(request.failure) == 128


@pytest.mark.parametrize("text", [b"{", b'{"a', b'{"a\\"}', b"[[]"])
def test_messages_before_an_unterminated_one_are_yielded(text: bytes) -> None:
    messages = split_messages(b'{"a":1}' + text)
    assert next(messages) == b'{"a":1}'
    with pytest.raises(MalformedMessage, match="unexpected end"):
        next(messages)
    assert next(messages, None) is None


def test_a_stream_may_have_more_values_than_one_message() -> None:
    message = b'{"progress_request":{}}'
    read = decoder(WatchRequest)
    texts = list(split_messages(message * VALUES_MAX))
    assert len(texts) == VALUES_MAX
    assert read(texts[-1]) == read(message)
