"""A duplex method whose sessions write down what happens to them."""

from __future__ import annotations

import json
from typing import Any

from esker.node.runtime.sessions import Session, Sink
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials, Method
from esker.protocol.rpcs import Access, Kind, Rpc
from esker.protocol.status import MalformedMessage


class Echo(Session):
    """A session that echoes each message. The message "raise" raises an error, and the
    message "finish" ends the stream.
    """

    def __init__(self, sink: Sink, credentials: Credentials) -> None:
        self.sink = sink
        self.credentials = credentials
        self.happened: list[Any] = []

    def receive(self, message: Any) -> None:
        self.happened.append(message)
        if "raise" in message:
            raise message["raise"]
        if "finish" in message:
            self.sink.finish(message["finish"])
        else:
            self.sink.send([message])

    def end_of_input(self) -> None:
        self.happened.append("end")

    def resume(self) -> None:
        self.happened.append("resume")

    def close(self) -> None:
        self.happened.append("close")


class EchoMethod(Method):
    """`sessions` are all that were opened. `open_error` is raised instead of opening one, `raises`
    by a message "raise".
    """

    def __init__(self) -> None:
        super().__init__(
            Rpc("Echo/Echo", dict, dict, "", Access.USER, kind=Kind.DUPLEX), self._open
        )
        self.sessions: list[Echo] = []
        self.open_error: Exception | None = None
        self.raises: Exception | None = None

    def _open(self, sink: Sink, credentials: Credentials) -> Echo:
        if self.open_error is not None:
            raise self.open_error
        self.sessions.append(Echo(sink, credentials))
        return self.sessions[-1]

    @property
    def happened(self) -> list[Any]:
        (session,) = self.sessions
        return session.happened

    # -- as its own codec

    def decoder(self, _request: type) -> Any:
        return self._read

    def encoder(self, _response: type) -> Any:
        return lambda response: json.dumps(response).encode()

    def framer(self, _response: type) -> Any:
        return lambda response: b'{"result":%b}\n' % json.dumps(response).encode()

    def slicer(self, _response: type) -> None:
        """No response is long."""

    def route(self) -> Route:
        return Route(self, self)  # type: ignore[arg-type]

    def _read(self, body: bytes) -> Any:
        try:
            message = json.loads(body)
        except ValueError as error:
            raise MalformedMessage(str(error)) from None
        if not isinstance(message, dict):
            raise MalformedMessage("no object")
        if message.get("n") == "raise":
            return {"raise": self.raises}
        return {"finish": None} if message.get("n") == "finish" else message
