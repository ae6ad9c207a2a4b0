"""Writes an error as the protobuf message google.rpc.Status. gRPC sends it in the trailer
`grpc-status-details-bin`, beside the code and the text.

    Status     code 1, message 2, details 3 (a list of Any)
    Any        type_url 1, value 2
    ErrorInfo  reason 1, domain 2, metadata 3 (a map: entries with key 1, value 2)
"""

from __future__ import annotations

from esker.node.api.status import DOMAIN, ERROR_INFO, ErrorInfo, ErrorStatus
from esker.node.codec.protobuf import write_varint

_VARINT, _BYTES = 0, 2
"""The wire types, which are the lowest three bits of a tag."""


def status_message(refusal: ErrorStatus) -> bytes:
    """Return the message google.rpc.Status for `refusal`, with its facts as details."""
    status = write_varint(1 << 3 | _VARINT) + write_varint(refusal.code) + _text(2, refusal.text)
    if refusal.info is None:
        return status
    return status + _sized(3, _text(1, ERROR_INFO) + _sized(2, _error_info(refusal.info)))


def _error_info(info: ErrorInfo) -> bytes:
    entries = (_sized(3, _text(1, key) + _text(2, value)) for key, value in info.metadata.items())
    return _text(1, info.reason) + _text(2, DOMAIN) + b"".join(entries)


def _text(number: int, text: str) -> bytes:
    return _sized(number, text.encode())


def _sized(number: int, content: bytes) -> bytes:
    return write_varint(number << 3 | _BYTES) + write_varint(len(content)) + content
