"""The health service of gRPC (`grpc.health.v1`), for probes and load balancers.

Only the whole server has a status, under an empty name. The server is healthy as long as it
answers.
"""

from __future__ import annotations

from esker.node.api.messages import HealthCheckRequest, HealthCheckResponse, ServingStatus
from esker.node.api.status import NOT_FOUND, RequestFailed
from esker.node.apply.requests import Caller
from esker.node.runtime.callbacks import Done
from esker.node.services.methods import Access, Credentials, Duplex, Method, Sink, Unary


def check(request: HealthCheckRequest, _caller: Caller, done: Done) -> None:
    """Answer with the present status. Raise RequestFailed if the client asks about a single
    service.
    """
    if request.service:
        raise RequestFailed(NOT_FOUND, "unknown service")
    done(HealthCheckResponse(ServingStatus.SERVING))


class HealthWatch:
    """The session of one client that wants to know each change of the status. There is only one
    response, because the status never changes while the server answers.
    """

    def __init__(self, sink: Sink, _credentials: Credentials) -> None:
        self._sink = sink

    def receive(self, request: HealthCheckRequest) -> None:
        status = ServingStatus.SERVICE_UNKNOWN if request.service else ServingStatus.SERVING
        self._sink.send([HealthCheckResponse(status)])

    def end_of_input(self) -> None:
        """Do nothing: the client still waits for changes."""

    def resume(self) -> None:
        """Do nothing, because there are no further responses."""

    def close(self) -> None:
        """Do nothing, because the session owns nothing."""


def health_methods() -> list[Method]:
    """Return the methods of the health service. They exist only over gRPC."""
    messages = HealthCheckRequest, HealthCheckResponse
    return [
        Unary("Health/Check", Access.PUBLIC, *messages, check, on_learner=True),
        Duplex("Health/Watch", Access.PUBLIC, *messages, HealthWatch, on_learner=True),
    ]
