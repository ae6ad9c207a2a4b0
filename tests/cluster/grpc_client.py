"""A gRPC client, built on grpcio, with the interface of `tests.cluster.json_client.Client`.

Requests and responses are dictionaries in the JSON API's form, so a test can use either client.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, NoReturn
from urllib.parse import urlsplit

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict

from esker.protocol import messages
from tests.cluster.json_client import ApiError, Client
from tests.protobuf_messages import google

_METHODS = {
    "kv/range": "KV/Range",
    "kv/put": "KV/Put",
    "kv/deleterange": "KV/DeleteRange",
    "kv/txn": "KV/Txn",
    "lease/grant": "Lease/LeaseGrant",
    "lease/revoke": "Lease/LeaseRevoke",
}
"""gRPC methods, keyed by their path in the JSON API."""

_OPTIONS = [
    ("grpc.enable_retries", 0),
    # Without this option, all clients of a process share one connection to a member.
    ("grpc.use_local_subchannel_pool", 1),
    # Detect an unresponsive member with keepalive pings.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]


def _message(name: str) -> Any:
    return google(getattr(messages, name), named_enums=True)


def _as_json(message: Any) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)


class GrpcClient(Client):
    """One connection to one member, over TLS if `tls` is given."""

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
        rpc, request = self._method(self._channel.unary_unary, method, body)
        try:
            return _as_json(rpc(request, timeout=self._timeout))
        except grpc.RpcError as error:
            _fail(error)

    def keep_alive(self, lease: int) -> int:
        return next(self.renewals([lease]))

    def renewals(self, leases: Iterable[int], **metadata: str) -> Iterator[int]:
        """Renew each lease on one stream, as soon as `leases` yields it. Yield the TTLs."""
        rpc, empty = self._method(self._channel.stream_stream, "Lease/LeaseKeepAlive", {})
        requests = (type(empty)(ID=lease) for lease in leases)
        try:
            for response in rpc(requests, timeout=self._timeout, metadata=tuple(metadata.items())):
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
        rpc, request = self._method(stream, "Watch/Watch", {"create_request": create})
        responses = rpc(chain([request], (ParseDict(dict(each), type(request)()) for each in more)))
        try:
            yield from map(_as_json, responses)
        except grpc.RpcError as error:
            _fail(error)
        finally:
            responses.cancel()

    def _method(self, kind: Any, method: str, body: Mapping[str, Any]) -> tuple[Any, Any]:
        """Return the stub for a method, and the request message."""
        name = method.partition("/")[2]
        rpc = kind(
            f"/etcdserverpb.{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=_message(f"{name}Response").FromString,
        )
        return rpc, ParseDict(dict(body), _message(f"{name}Request")())


def _fail(error: Any) -> NoReturn:
    """Raise the same exception that `Client` would."""
    text = error.details() or ""
    if text.startswith("etcdserver: "):
        raise ApiError(0, error.code().value[0], text) from None
    raise ConnectionError(f"{error.code().name}: {text}") from None
