"""The client's messages for failed TLS connections and invalid TLS files."""

from __future__ import annotations

import re
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import grpc
import pytest

from esker.client import InvalidSettings, Unreachable, connect, connect_blocking
from esker.client.transport.tls import (
    CERTIFICATE_REJECTED,
    CLOSED,
)
from tests.cluster.certificates import Authority
from tests.unit.client.stub_server import StubServer

Serve = Callable[..., str]
Files = dict[str, Any]


class Handler(BaseHTTPRequestHandler):
    default_request_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        """Suppress logging."""

    def finish(self) -> None:
        """Wait for the client to close. Closing with unread data resets the connection, and the
        client could lose the response.
        """
        self.rfile.read()
        super().finish()


class Server(HTTPServer):
    def handle_error(self, *_: object) -> None:
        """Ignore clients that disconnect."""


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def serve(authority: Authority) -> Iterator[Serve]:
    """Starts an HTTPS server. With `client_auth`, clients need a certificate from the same CA."""
    servers: list[tuple[HTTPServer, threading.Thread]] = []

    def start(*, client_auth: bool = False, newest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> str:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*authority.issue("server"))
        context.maximum_version = newest
        if client_auth:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(authority.certificate)
        server = Server(("127.0.0.1", 0), Handler)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        servers.append((server, thread))
        return f"127.0.0.1:{server.server_port}"

    yield start
    for server, thread in servers:
        server.shutdown()
        thread.join()
        server.server_close()


def files(authority: Authority, name: str = "") -> Files:
    paths = [authority.certificate, *(authority.issue(name) if name else ())]
    return dict(zip(("cacert", "cert", "key"), map(str, paths), strict=False))


def failure(endpoint: str, files: Files) -> str:
    with connect_blocking(endpoint, **files) as kv, pytest.raises(Unreachable) as raised:
        kv.get("a")
    return str(raised.value)


def test_a_client_with_a_certificate(authority: Authority) -> None:
    certificate, key = (path.read_bytes() for path in authority.issue("server"))
    trusted = authority.certificate.read_bytes()
    with closing(StubServer(grpc.ssl_server_credentials([(key, certificate)], trusted, True))) as s:
        given = files(authority, "client")
        for settings in (given, given | {"cacert": "", "skip_verify": True}):
            with connect_blocking(s.endpoint, **settings) as kv:
                assert kv.get("a") is None


def test_a_server_without_grpc(serve: Serve, authority: Authority) -> None:
    assert "speaks HTTP/1 here, not gRPC" in failure(serve(), files(authority))


def test_a_certificate_from_another_ca(serve: Serve, authority: Authority, tmp_path: Path) -> None:
    stranger = files(Authority(tmp_path / "other", "stranger"), "client")
    message = failure(serve(client_auth=True), stranger | files(authority))
    assert CERTIFICATE_REJECTED in message or CLOSED in message
    message = failure(serve(), stranger)
    assert re.search("server.*certificate", message)
    assert "--cacert" in message


def test_the_files_are_checked(authority: Authority, tmp_path: Path) -> None:
    certificate, key = map(str, authority.issue("first"))
    other_key = str(authority.issue("second")[1])
    nonsense = tmp_path / "nonsense"
    nonsense.write_text("nonsense")
    for given, problem in (
        (Files(cert=certificate), "a client certificate and its key"),
        (Files(key=key), "a client certificate and its key"),
        (Files(cacert="missing"), "open missing: no such file or directory"),
        (Files(cacert=str(tmp_path)), "is a directory"),
        (Files(cacert=str(nonsense)), "contains no PEM certificate"),
        (Files(cert=certificate, key=str(nonsense)), "is not in PEM format"),
        (Files(cert=certificate, key=other_key), "does not match the certificate"),
    ):
        with pytest.raises(InvalidSettings, match=problem):
            connect(**given)
