"""Finds peer ports that admit anyone, in a cluster that makes its clients log in.

Members trust each other, so whoever can pose as one needs no password to read or replace the data.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

from esker.analyzer.advice import Severity
from esker.client import AuthenticationFailed, BlockingClient, Error, Unimplemented, rpcs
from esker.doctor.problems import Check, Problem
from esker.node.config.values import is_loopback
from esker.protocol.messages import AuthenticateRequest, Member
from esker.raft.net.handshake import Hello
from esker.raft.net.sockets import PeerUrl


def open_peer_ports(client: BlockingClient, members: Sequence[Member]) -> list[Problem]:
    """A port that cannot be reached from here counts as closed, since a firewall may protect it."""
    urls = [url for member in members for url in member.peerURLs]
    if not urls or not _has_authentication(client):
        return []
    with ThreadPoolExecutor(len(urls)) as pool:
        results = pool.map(partial(_admits_anyone, timeout=client.settings.dial_timeout), urls)
        found = [url for url, is_open in zip(urls, results, strict=True) if is_open]
    if not found:
        return []
    what = (
        "Authentication is enabled, but the peer port requires no certificate. Anyone who reaches"
        " it can read and replace all data without a password."
    )
    solution = (
        "Set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file on all members, and then"
        " move each to an https peer URL with `eskerctl member update`. Or let a firewall admit"
        " only the members, and run `doctor` from outside it."
    )
    severity = Severity.ADVICE if all(map(is_loopback, found)) else Severity.WARNING
    return [Problem(Check.OPEN_PEER_PORT, severity, what, solution, found)]


def _has_authentication(client: BlockingClient) -> bool:
    with suppress(Error):  # Other checks report a cluster that does not respond.
        with suppress(Unimplemented):
            return client.call(rpcs.AUTH_STATUS).enabled
        try:  # etcd 3.4 tells only by how it rejects a login.
            client.call(rpcs.AUTHENTICATE, AuthenticateRequest("eskerctl-doctor-probe"))
        except AuthenticationFailed:
            return True
    return False


def _admits_anyone(url: str, timeout: float | None) -> bool:
    """Return whether the port responds to a caller without a certificate.

    With TLS 1.3, a rejection comes only after the handshake, so this has to send something. esker
    responds to it with its description, and etcd with an HTTP error. Neither changes anything.
    """
    with suppress(OSError, ValueError), ExitStack() as stack:
        peer = PeerUrl.parse(url)
        connection = stack.enter_context(socket.create_connection((peer.host, peer.port), timeout))
        if peer.tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            secure = context.wrap_socket(connection, server_hostname=peer.host)
            connection = stack.enter_context(secure)
        connection.sendall(Hello.discover().pack() + b"\r\n\r\n")
        return bool(connection.recv(1))
    return False
