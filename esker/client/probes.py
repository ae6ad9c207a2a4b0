"""What the tools read from a member outside the API: its HTTP pages and its certificate.

These functions block.
"""

from __future__ import annotations

import http.client
import re
import socket
from contextlib import ExitStack, closing
from dataclasses import replace

from esker.client.errors import Error, Unreachable
from esker.client.settings import Address, Settings
from esker.client.transport.tls import describe_failure, make_context
from esker.protocol.quota_sizes import NO_QUOTA_BYTES
from esker.protocol.tls_trust import presented_expiry
from esker.protocol.unix_sockets import short_path

_QUOTA_METRIC = re.compile(rb"^etcd_server_quota_backend_bytes (\S+)", re.MULTILINE)


def read_page(
    settings: Settings, endpoint: str, path: str, *, may_be_unavailable: bool = False
) -> bytes:
    """GET a page such as /metrics over HTTP/1.1, and return its body. Raises Error.

    With `may_be_unavailable`, the status 503 is no error.
    etcd with `--listen-client-http-urls` has no pages on its gRPC port.
    """
    address = settings.address_of(endpoint)
    connection = http.client.HTTPConnection(address.host, address.port)
    try:
        with closing(connection):
            connection.sock = _connect(address, settings.timeout)
            if address.is_tls:
                context = make_context(settings, "http/1.1")
                connection.sock = context.wrap_socket(connection.sock, server_hostname=address.host)
            connection.request("GET", path)
            response = connection.getresponse()
            is_expected = may_be_unavailable and response.status == http.client.SERVICE_UNAVAILABLE
            if response.status != http.client.OK and not is_expected:
                raise Error(f"HTTP status {response.status}")
            return response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Unreachable({endpoint: describe_failure(error)}) from error


def _connect(address: Address, timeout: float | None) -> socket.socket:
    if not address.path:
        return socket.create_connection((address.host, address.port), timeout)
    with ExitStack() as on_error:
        connection = on_error.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(timeout)
        with short_path(address.path) as short:
            connection.connect(short)
        on_error.pop_all()
    return connection


def read_gauge(settings: Settings, endpoint: str, name: str) -> float:
    """Return the value of a member's metric that has no labels. Raises Error."""
    page = read_page(settings, endpoint, "/metrics")
    found = re.search(rb"^%b (\S+)" % name.encode(), page, re.MULTILINE)
    if found is None:
        raise Error(f"{endpoint} does not report {name}")
    return float(found[1])


def certificate_expiry(settings: Settings, endpoint: str) -> float | None:
    """Return when the certificate at `endpoint` expires (Unix seconds), or None if it cannot.

    The certificate is not verified, so that an expired one can be read. Nothing is sent after the
    handshake. Raises Unreachable.
    """
    address = settings.address_of(endpoint)
    if not address.is_tls or settings.has_secret:
        return None
    context = make_context(replace(settings, skip_verify=True), "http/1.1")
    try:
        with (
            _connect(address, settings.dial_timeout) as plain,
            context.wrap_socket(
                plain, server_hostname=address.host, do_handshake_on_connect=False
            ) as tls,
        ):
            try:
                tls.do_handshake()
            except OSError:
                # A peer port rejects our certificate, but only after it has shown its own.
                if presented_expiry(tls) is None:
                    raise
            return presented_expiry(tls)
    except (OSError, UnicodeError) as error:
        raise Unreachable({endpoint: describe_failure(error)}) from error


def reported_quota(from_status: int, metrics: bytes) -> int:
    """Return the quota in a member's status or else in its /metrics; 0 if it has none.

    Before 3.6, etcd has it only in the metrics.
    """
    found = _QUOTA_METRIC.search(metrics)
    size = from_status or (int(float(found[1])) if found else 0)
    return size if 0 < size < NO_QUOTA_BYTES else 0
