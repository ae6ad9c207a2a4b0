"""Encodes an error as a google.rpc.Status, for gRPC's `grpc-status-details-bin` trailer."""

from __future__ import annotations

from esker.protocol.codec.protobuf import writer
from esker.protocol.messages import ApiMessage
from esker.protocol.status import DOMAIN, ERROR_INFO, ErrorStatus


class MapEntry(ApiMessage):
    key: str
    value: str


class RpcErrorInfo(ApiMessage):
    reason: str
    domain: str
    metadata: list[MapEntry]


class AnyMessage(ApiMessage):
    type_url: str
    value: bytes


class RpcStatus(ApiMessage):
    code: int
    message: str
    details: list[AnyMessage]


def status_message(status: ErrorStatus) -> bytes:
    details = []
    if status.info is not None:
        metadata = [MapEntry(key, value) for key, value in status.info.metadata.items()]
        info = RpcErrorInfo(status.info.reason, DOMAIN, metadata)
        details.append(AnyMessage(ERROR_INFO, writer(RpcErrorInfo)(info)))
    return writer(RpcStatus)(RpcStatus(status.code, status.text, details))
