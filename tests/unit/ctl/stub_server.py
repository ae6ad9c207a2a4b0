"""A gRPC server for the client's tests, built on grpcio, which shares no code with the client."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from esker.ctl.protobuf import encode
from esker.node.api import messages as m
from esker.node.codec.protobuf import reader

TOKENS = ("first", "second")


class StubServer(grpc.GenericRpcHandler):
    """Accepts only the newest token. Range echoes its limit as the count, and waits for `proceed`.
    Watch sends two messages and then nothing. `calls` lists each call's method and token.
    """

    def __init__(self, credentials: grpc.ServerCredentials | None = None) -> None:
        self.calls: list[tuple[str, str]] = []
        self.peers: set[str] = set()
        self.token = ""
        self.proceed = threading.Event()
        self.proceed.set()
        self.server = grpc.server(ThreadPoolExecutor(8), [self])
        if credentials:
            port = self.server.add_secure_port("127.0.0.1:0", credentials)
        else:
            port = self.server.add_insecure_port("127.0.0.1:0")
        self.endpoint = f"127.0.0.1:{port}"
        self.server.start()

    def service(self, details: Any) -> Any:
        name = details.method.rpartition("/")[2]
        token = dict(details.invocation_metadata).get("token", "")

        def handle(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
            request = next(requests)
            self.calls.append((name, token))
            self.peers.add(context.peer())
            if name == "Authenticate":
                if reader(m.AuthenticateRequest)(request).password != "secret":
                    context.abort(grpc.StatusCode.INVALID_ARGUMENT, "authentication failed")
                self.token = TOKENS[self.calls.count((name, "")) - 1]
                yield encode(m.AuthenticateResponse, {"token": self.token})
            elif token != self.token:
                context.abort(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
            elif name == "Watch":
                ended = threading.Event()
                context.add_callback(ended.set)
                yield from (encode(m.WatchResponse, {"watch_id": number}) for number in (1, 2))
                ended.wait(60)
            elif name == "Range":
                self.proceed.wait(60)
                yield encode(m.RangeResponse, {"count": reader(m.RangeRequest)(request).limit})
            else:
                yield b"" if name == "Put" else b"\xff"

        return grpc.stream_stream_rpc_method_handler(handle)

    def close(self) -> None:
        self.proceed.set()
        self.server.stop(None).wait()
