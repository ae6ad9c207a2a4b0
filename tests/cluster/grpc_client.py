"""A client with the methods of `tests.cluster.client.Client` that speaks gRPC, by means of grpcio.

Requests and answers have the form of the JSON API here, too. So a test can use either client. The
definitions of etcd's messages below contain only the fields that the tests use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from itertools import chain
from typing import Any, NoReturn
from urllib.parse import urlsplit

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.json_format import MessageToDict, ParseDict

from tests.cluster.client import ApiError, Client

_DEFINITIONS = """
enum EventType: PUT DELETE
enum CompareResult: EQUAL GREATER LESS NOT_EQUAL
enum CompareTarget: VERSION CREATE MOD VALUE LEASE
ResponseHeader: uint64 cluster_id, uint64 member_id, int64 revision, uint64 raft_term
KeyValue: bytes key, int64 create_revision, int64 mod_revision, int64 version, \
bytes value, int64 lease
Event: EventType type, KeyValue kv, KeyValue prev_kv
RangeRequest: bytes key, bytes range_end, int64 limit, int64 revision, int64 sort_order, \
int64 sort_target, bool serializable, bool keys_only, bool count_only
RangeResponse: ResponseHeader header, KeyValue* kvs, bool more, int64 count
PutRequest: bytes key, bytes value, int64 lease, bool prev_kv
PutResponse: ResponseHeader header, KeyValue prev_kv
DeleteRangeRequest: bytes key, bytes range_end, bool prev_kv
DeleteRangeResponse: ResponseHeader header, int64 deleted, KeyValue* prev_kvs
Compare: CompareResult result, CompareTarget target, bytes key, int64 version, \
int64 create_revision, int64 mod_revision, bytes value, int64 lease
RequestOp: RangeRequest request_range, PutRequest request_put, \
DeleteRangeRequest request_delete_range
ResponseOp: RangeResponse response_range, PutResponse response_put, \
DeleteRangeResponse response_delete_range
TxnRequest: Compare* compare, RequestOp* success, RequestOp* failure
TxnResponse: ResponseHeader header, bool succeeded, ResponseOp* responses
LeaseGrantRequest: int64 TTL, int64 ID
LeaseGrantResponse: ResponseHeader header, int64 ID, int64 TTL
LeaseRevokeRequest: int64 ID
LeaseRevokeResponse: ResponseHeader header
LeaseKeepAliveRequest: int64 ID
LeaseKeepAliveResponse: ResponseHeader header, int64 ID, int64 TTL
WatchCreateRequest: bytes key, bytes range_end, int64 start_revision, bool progress_notify
WatchCancelRequest: int64 watch_id
WatchProgressRequest:
WatchRequest: WatchCreateRequest create_request, WatchCancelRequest cancel_request, \
WatchProgressRequest progress_request
WatchResponse: ResponseHeader header, int64 watch_id, bool created, bool canceled, \
int64 compact_revision, string cancel_reason, bool fragment, Event* events=11
"""
"""Each message with its fields, which are numbered from 1 on. A star marks a repeated field."""

_TYPES = {"int64": 3, "uint64": 4, "bool": 8, "string": 9, "bytes": 12}
_MESSAGE, _ENUM = 11, 14

_METHODS = {
    "kv/range": "KV/Range",
    "kv/put": "KV/Put",
    "kv/deleterange": "KV/DeleteRange",
    "kv/txn": "KV/Txn",
    "lease/grant": "Lease/LeaseGrant",
    "lease/revoke": "Lease/LeaseRevoke",
}
"""The methods by their path in the JSON API."""

_OPTIONS = [
    ("grpc.enable_retries", 0),
    # Without this option, all clients of a process share one connection to a member.
    ("grpc.use_local_subchannel_pool", 1),
    # A client finds out by pings that a member does not answer any more.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]


@cache
def _definitions() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcd", syntax="proto3")
    for line in _DEFINITIONS.strip().splitlines():
        name, _, body = line.partition(":")
        if name.startswith("enum "):
            enum = file.enum_type.add(name=name.removeprefix("enum "))
            for number, value in enumerate(body.split()):
                enum.value.add(name=value, number=number)
            continue
        message = file.message_type.add(name=name)
        for place, field in enumerate(filter(None, body.split(",")), 1):
            kind, _, name = field.strip().partition(" ")
            name, _, number = name.partition("=")
            added = message.field.add(name=name, number=int(number or place))
            added.label = 3 if kind.endswith("*") else 1
            kind = kind.rstrip("*")
            added.type = _TYPES.get(kind, _MESSAGE)
            if kind not in _TYPES:
                added.type_name = f".etcd.{kind}"
                if kind in [each.name for each in file.enum_type]:
                    added.type = _ENUM
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return pool


def _message(name: str) -> Any:
    return message_factory.GetMessageClass(_definitions().FindMessageTypeByName(f"etcd.{name}"))


def _as_json(message: Any) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)


class GrpcClient(Client):
    """One connection to one member, as that of `Client`. With `tls`, the connection uses TLS."""

    def __init__(
        self, url: str, timeout_seconds: float = 10.0, tls: grpc.ChannelCredentials | None = None
    ) -> None:
        super().__init__(url, timeout_seconds)
        self._timeout = timeout_seconds
        address = urlsplit(url).netloc
        if tls is None:
            self._channel = grpc.insecure_channel(address, _OPTIONS)
        else:
            self._channel = grpc.secure_channel(address, tls, _OPTIONS)

    def close(self) -> None:
        self._channel.close()

    def call(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        method = _METHODS[path]
        ask, request = self._method(self._channel.unary_unary, method, body)
        try:
            return _as_json(ask(request, timeout=self._timeout))
        except grpc.RpcError as error:
            _fail(error)

    def keep_alive(self, lease: int) -> int:
        return next(self.renewals([lease]))

    def renewals(self, leases: Iterable[int], **metadata: str) -> Iterator[int]:
        """Renew each lease on one stream, as soon as `leases` yields it. Yield the TTLs."""
        ask, empty = self._method(self._channel.stream_stream, "Lease/LeaseKeepAlive", {})
        requests = (type(empty)(ID=lease) for lease in leases)
        try:
            for response in ask(requests, timeout=self._timeout, metadata=tuple(metadata.items())):
                yield response.TTL
        except grpc.RpcError as error:
            _fail(error)

    def watch(
        self, create: Mapping[str, Any], more: Iterable[Mapping[str, Any]] = ()
    ) -> Iterator[dict[str, Any]]:
        """Create a watch, send `more` requests, and yield the responses. The stream ends with the
        generator.
        """
        stream = self._channel.stream_stream
        ask, request = self._method(stream, "Watch/Watch", {"create_request": create})
        responses = ask(chain([request], (ParseDict(dict(each), type(request)()) for each in more)))
        try:
            yield from map(_as_json, responses)
        except grpc.RpcError as error:
            _fail(error)
        finally:
            responses.cancel()

    def _method(self, kind: Any, method: str, body: Mapping[str, Any]) -> tuple[Any, Any]:
        """Return the function that calls a method, and the request."""
        name = method.partition("/")[2]
        ask = kind(
            f"/etcdserverpb.{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=_message(f"{name}Response").FromString,
        )
        return ask, ParseDict(dict(body), _message(f"{name}Request")())


def _fail(error: Any) -> NoReturn:
    """Raise the error of a call as `Client` does."""
    text = error.details() or ""
    if text.startswith("etcdserver: "):
        raise ApiError(0, error.code().value[0], text) from None
    raise ConnectionError(f"{error.code().name}: {text}") from None
