"""TLS of a member: the certificates of its listeners and of its connections to peers, and the names
that are allowed in the certificates of others. `node.net.tls_listener` is the port that uses them.

The files are looked at before every handshake and read again when one of them has changed, so a
renewed certificate needs no restart. When a changed file cannot be read, the log names it and the
old certificates stay in use.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import ssl
from collections.abc import Mapping
from typing import Any

from esker.node.config.ciphers import OPENSSL_NAMES
from esker.node.config.settings import NodeConfig
from esker.node.net.tls_alert import ListenerContext
from esker.node.net.tls_trust import configure_trust, presented_serials, read_revoked_serials

log = logging.getLogger("esker.tls")

_VERSIONS = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}

Certificate = Mapping[str, Any]
"""A verified certificate as `SSLSocket.getpeercert` describes it; empty without one."""


def certificate_of(transport: asyncio.BaseTransport) -> Certificate:
    """The certificate that the other side has shown and this side has verified."""
    return transport.get_extra_info("peercert") or {}


class Tls:
    """The certificates and rules of one side of TLS: of a listener, or of the connections to peers.

    `prefix` begins the flags that hold its settings: "" for clients, "peer-" for peers. OSError,
    with the flags and the files in its text, for files that cannot be used.
    """

    def __init__(
        self, config: NodeConfig, prefix: str, purpose: ssl.Purpose, *, required: bool
    ) -> None:
        self._config = config
        self._prefix = prefix
        self._purpose = purpose
        self._required = required
        if prefix:
            self._certificate, self._key = config.peer_cert_file, config.peer_key_file
            self._authority, self._crl_file = config.peer_trusted_ca_file, config.peer_crl_file
            self._common_names = config.peer_cert_allowed_cn
            self._hostnames = config.peer_cert_allowed_hostname
        else:
            self._certificate, self._key = config.cert_file, config.key_file
            self._authority, self._crl_file = config.trusted_ca_file, config.client_crl_file
            self._common_names = config.client_cert_allowed_cn
            self._hostnames = config.client_cert_allowed_hostname
        if purpose == ssl.Purpose.SERVER_AUTH:
            # As in etcd, the revocation list is only for the certificates of callers.
            self._crl_file = ""
            if config.peer_client_cert_file:
                self._certificate = config.peer_client_cert_file
                self._key = config.peer_client_key_file
        paths = self._certificate, self._key, self._authority, self._crl_file
        self._files = [path for path in paths if path]
        self._seen = self._look()
        self._context, self._revoked = self._build(), self._read_crl()

    def context(self) -> ssl.SSLContext:
        """The context for the next handshake, from the files as they are now, or as they were when
        they could last be read.
        """
        seen = self._look()
        if seen != self._seen:
            self._seen = seen
            # Read the CRL separately, so that a failed renewal cannot delay a revocation.
            try:
                self._revoked = self._read_crl()
            except OSError as error:
                log.error("the CRL has changed, the old one stays in use: %s", error)
            try:
                self._context = self._build()
            except OSError as error:
                log.error("certificates have changed, the old ones stay in use: %s", error)
            else:
                log.info("certificates have changed: %s", ", ".join(self._files))
        return self._context

    def refusal(self, certificate: Certificate) -> str:
        """The reason why the holder of a valid certificate is refused; empty if it is not. The
        flags --*cert-allowed-cn and --*-allowed-hostname ask for a name.
        """
        name = common_name(certificate)
        if self._common_names and name not in self._common_names:
            wanted = " or ".join(map(repr, self._common_names))
            return f"the common name of its certificate is {name!r}, not {wanted}"
        if self._hostnames and not any(
            _covers(kind, pattern, wanted)
            for kind, pattern in certificate.get("subjectAltName", ())
            for wanted in self._hostnames
        ):
            return f"its certificate is not for {' or '.join(map(repr, self._hostnames))}"
        return ""

    def revocation(self, transport: asyncio.BaseTransport) -> str:
        """The reason to reject a connection that presented a revoked certificate, or ""."""
        if self._revoked:
            for serial in presented_serials(transport.get_extra_info("ssl_object")):
                if serial in self._revoked:
                    return f"the certificate with serial number {serial:x} is revoked"
        return ""

    def user_of(self, transport: asyncio.BaseTransport) -> str:
        """The common name of a client's certificate, where --client-cert-auth makes it a user."""
        if not self._config.client_cert_auth:
            return ""
        return common_name(certificate_of(transport))

    def _look(self) -> list[tuple[int, int, int] | None]:
        return [_stamp(path) for path in self._files]

    def _read_crl(self) -> frozenset[int]:
        try:
            return read_revoked_serials(self._crl_file) if self._crl_file else frozenset()
        except OSError as error:
            flag = f"--{self._prefix or 'client-'}crl-file"
            raise OSError(f"{flag} {self._crl_file}: {_why(error)}") from error

    def _build(self) -> ssl.SSLContext:
        prefix, config = self._prefix, self._config
        authority = self._authority
        certificate, key = self._certificate, self._key
        context = (
            ListenerContext(ssl.PROTOCOL_TLS_SERVER)
            if self._purpose == ssl.Purpose.CLIENT_AUTH
            else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        )
        try:
            configure_trust(context, authority)
        except OSError as error:
            raise OSError(
                f"--{prefix}trusted-ca-file {authority}: no certificates to be read ({_why(error)})"
            ) from error
        try:
            context.load_cert_chain(certificate, key)
        except OSError as error:
            raise OSError(
                f"--{prefix}cert-file {certificate} and --{prefix}key-file {key}: no certificate"
                f" with its key to be read ({_why(error)})"
            ) from error
        if self._crl_file:
            # A session ticket holds only the leaf certificate, so a client could resume a session
            # to hide its revoked intermediate CA.
            context.options |= ssl.OP_NO_TICKET
            context.num_tickets = 0
        if self._purpose == ssl.Purpose.CLIENT_AUTH and not prefix:
            # gRPC clients offer only h2, and leave without it. Others get HTTP/1.1.
            context.set_alpn_protocols(["http/1.1", "h2"])
        context.check_hostname = context.check_hostname and self._required
        context.verify_mode = ssl.CERT_REQUIRED if self._required else ssl.CERT_NONE
        context.minimum_version = _VERSIONS[config.tls_min_version]
        context.maximum_version = _VERSIONS[config.tls_max_version]
        if chosen := [name for name in config.cipher_suites if name in OPENSSL_NAMES]:
            context.set_ciphers(":".join(OPENSSL_NAMES[name] for name in chosen))
        elif config.cipher_suites:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        return context


def client_listener(config: NodeConfig) -> Tls | None:
    """The side of TLS for https client URLs, None without a certificate. Clients must show a
    certificate when --trusted-ca-file names an authority.
    """
    if not config.cert_file:
        return None
    required = config.client_cert_auth or bool(config.trusted_ca_file)
    return Tls(config, "", ssl.Purpose.CLIENT_AUTH, required=required)


def peer_listener(config: NodeConfig) -> Tls | None:
    """The side of TLS for this member's https peer URLs, None without a certificate. No byte of a
    peer is read before it has shown a certificate of the trusted authority.
    """
    if not config.peer_cert_file:
        return None
    required = config.peer_client_cert_auth or bool(config.peer_trusted_ca_file)
    return Tls(config, "peer-", ssl.Purpose.CLIENT_AUTH, required=required)


def peer_dialer(config: NodeConfig) -> Tls | None:
    """The side of TLS for connections to https peers, None without a certificate. Both sides show a
    certificate of the trusted authority, unless the members have made their certificates.
    """
    if not config.peer_cert_file:
        return None
    return Tls(config, "peer-", ssl.Purpose.SERVER_AUTH, required=not config.peer_auto_tls)


def common_name(certificate: Certificate) -> str:
    """The common name in the certificate's subject, empty without one. Of several the last counts,
    as in Go.
    """
    found = ""
    for part in certificate.get("subject", ()):
        for name, value in part:
            if name == "commonName":
                found = value
    return found


def _covers(kind: str, pattern: str, wanted: str) -> bool:
    """Whether a name in a certificate is `wanted`, or covers it with a star as its first label."""
    if kind == "IP Address":
        try:
            return ipaddress.ip_address(pattern) == ipaddress.ip_address(wanted)
        except ValueError:
            return False
    if kind != "DNS":
        return False
    pattern, wanted = pattern.lower(), wanted.lower()
    if pattern.startswith("*."):
        label, dot, rest = wanted.partition(".")
        return bool(label and dot) and rest == pattern[2:]
    return pattern == wanted


def _stamp(path: str) -> tuple[int, int, int] | None:
    """A value that changes with the file, also when a symbolic link on its path leads elsewhere."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def _why(error: OSError) -> str:
    return error.strerror or str(error)
