"""What the tools read from a member outside the API: its HTTP pages and its certificate.

These functions block.
"""

from __future__ import annotations

import http.client
import re
import socket
from contextlib import closing
from dataclasses import replace

from esker.client.errors import Error, Unreachable
from esker.client.settings import Settings
from esker.client.tls import describe_failure, make_context
from esker.node.net.tls_trust import presented_expiry
from esker.node.runtime.sizes import NO_QUOTA_BYTES

_QUOTA_METRIC = re.compile(rb"^etcd_server_quota_backend_bytes (\S+)", re.MULTILINE)


def read_page(settings: Settings, endpoint: str, path: str) -> bytes:
    """GET a page such as /metrics over HTTP/1.1, and return its body. Raises Error.

    etcd with `--listen-client-http-urls` has no pages on its gRPC port.
    """
    host, port, is_tls = settings.address_of(endpoint)
    timeout = settings.timeout
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    if is_tls:
        context = make_context(settings, "http/1.1")
        connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=context)
    try:
        with closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != http.client.OK:
                raise Error(f"HTTP status {response.status}")
            return response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Unreachable({endpoint: describe_failure(error)}) from error


def read_gauge(settings: Settings, endpoint: str, name: str) -> float:
    """Return the value of a member's metric that has no labels. Raises Error."""
    page = read_page(settings, endpoint, "/metrics")
    found = re.search(rb"^%b (\S+)" % name.encode(), page, re.MULTILINE)
    if found is None:
        raise Error(f"{endpoint} does not report {name}")
    return float(found[1])


def certificate_expiry(settings: Settings, endpoint: str) -> float | None:
    """Return when the certificate at `endpoint` expires (Unix seconds), or None without TLS.

    The certificate is not verified, so that an expired one can be read. Nothing is sent after the
    handshake. Raises Unreachable.
    """
    host, port, is_tls = settings.address_of(endpoint)
    if not is_tls:
        return None
    context = make_context(replace(settings, skip_verify=True), "http/1.1")
    try:
        with (
            socket.create_connection((host, port), settings.dial_timeout) as plain,
            context.wrap_socket(plain, server_hostname=host, do_handshake_on_connect=False) as tls,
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
