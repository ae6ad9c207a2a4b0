"""The gRPC health service (`grpc.health.v1`), for probes and load balancers.

Only the server as a whole has a status, under the empty name. It is SERVING whenever it responds.
"""

from __future__ import annotations

from esker.node.apply.requests import Caller
from esker.node.runtime.callbacks import Done
from esker.node.runtime.sessions import Session, Sink
from esker.node.services.methods import Credentials, Method
from esker.protocol.messages import HealthCheckRequest, HealthCheckResponse, ServingStatus
from esker.protocol.rpcs import Access, Kind, Rpc
from esker.protocol.status import NOT_FOUND, RequestFailed


def check(request: HealthCheckRequest, _caller: Caller, done: Done) -> None:
    """Raises RequestFailed if the client names a service."""
    if request.service:
        raise RequestFailed(NOT_FOUND, "unknown service")
    done(HealthCheckResponse(ServingStatus.SERVING))


class HealthWatch(Session):
    """The session of `Health/Watch`. It sends one response, because the status never changes."""

    def __init__(self, sink: Sink, _credentials: Credentials) -> None:
        self._sink = sink

    def receive(self, message: HealthCheckRequest) -> None:
        status = ServingStatus.SERVICE_UNKNOWN if message.service else ServingStatus.SERVING
        self._sink.send([HealthCheckResponse(status)])


def health_methods() -> list[Method]:
    """These are gRPC's own RPCs and not part of etcd's API, so `protocol.rpcs` omits them."""
    messages = HealthCheckRequest, HealthCheckResponse
    return [
        Method(Rpc("Health/Check", *messages, "", Access.PUBLIC), check),
        Method(Rpc("Health/Watch", *messages, "", Access.PUBLIC, kind=Kind.DUPLEX), HealthWatch),
    ]
