"""A gRPC server for the client's tests, built on grpcio, which shares no code with the client."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import grpc

from esker.node.codec.protobuf_reader import reader
from esker.protocol import messages as m
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.codec.protobuf import writer
from esker.protocol.rpcs import RPCS

TOKENS = ("first", "second", "third")
HANG = object()
"""A step that lasts until the client cancels the call."""
READ = object()
"""A step that waits for the client's next request."""

_RPCS = {rpc.grpc_path: rpc for rpc in RPCS}
_CODES = {code.value[0]: code for code in grpc.StatusCode}


class Abort(NamedTuple):
    code: int
    text: str


class StubServer(grpc.GenericRpcHandler):
    """Plays one of its `scripts` per call, and gives an empty response once they are used up.

    A script's steps are responses, bytes, Abort, HANG, READ, or an event to wait for. Only the
    newest token is accepted. `calls` lists each call's method and token, and `requests` all
    requests except logins. `ended` counts the calls that have finished or were canceled.
    """

    def __init__(self, credentials: grpc.ServerCredentials | None = None, **options: int) -> None:
        self.scripts: list[Sequence[object]] = []
        self.calls: list[tuple[str, str]] = []
        self.requests: list[Any] = []
        self.metadata: dict[str, str] = {}
        self.peers: set[str] = set()
        self.token = ""
        self.ended = 0
        flags = [(f"grpc.{name}", value) for name, value in options.items()]
        self.server = grpc.server(ThreadPoolExecutor(16), [self], options=flags)
        if credentials:
            port = self.server.add_secure_port("127.0.0.1:0", credentials)
        else:
            port = self.server.add_insecure_port("127.0.0.1:0")
        self.endpoint = f"127.0.0.1:{port}"
        self.server.start()

    def service(self, details: Any) -> Any:
        rpc, self.metadata = _RPCS[details.method], dict(details.invocation_metadata)
        name, token = rpc.name.partition("/")[2], self.metadata.get("token", "")

        def handle(encoded: Iterator[bytes], context: Any) -> Iterator[bytes]:
            requests = map(reader(rpc.request), encoded)
            request = next(requests)
            self.calls.append((name, token))
            self.peers.add(context.peer())
            if name == "Authenticate":
                script = [self._log_in(request)]
            elif token != self.token:
                script = [Abort(16, "etcdserver: invalid auth token")]
            else:
                script = self.scripts.pop(0) if self.scripts else [b""]
                self.requests.append(request)
            return self._play(script, requests, context)

        return grpc.stream_stream_rpc_method_handler(handle)

    def _log_in(self, request: m.AuthenticateRequest) -> object:
        if request.password != "secret":
            return Abort(3, "etcdserver: authentication failed, invalid user ID or password")
        self.token = TOKENS[self.calls.count(("Authenticate", "")) - 1]
        return m.AuthenticateResponse(0, self.token)

    def _play(
        self, script: Sequence[object], requests: Iterator[Any], context: Any
    ) -> Iterator[bytes]:
        ended = threading.Event()

        def on_end() -> None:
            self.ended += 1
            ended.set()

        if not context.add_callback(on_end):
            on_end()
        for step in script:
            if isinstance(step, Abort):
                context.abort(_CODES[step.code], step.text)
            elif step is HANG:
                ended.wait(60)
            elif step is READ:
                self.requests.append(next(requests))
            elif isinstance(step, threading.Event):
                step.wait(60)
            else:
                yield step if isinstance(step, bytes) else _encode(step)

    def close(self) -> None:
        self.server.stop(None).wait()


def _encode(response: Any) -> bytes:
    header = protobuf_class(m.RevisionResponse)(header={"revision": response.revision})
    return header.SerializeToString() + writer(type(response))(response)


NO_LEADER = Abort(14, "etcdserver: no leader")
