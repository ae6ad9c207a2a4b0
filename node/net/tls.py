"""A member's TLS configuration: its certificates, and the names it accepts in other certificates.

The files are checked before every handshake and reloaded when they change, so renewing a
certificate needs no restart. If a reload fails, the error is logged and the old files stay in use.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from esker.node.config.ciphers import OPENSSL_NAMES
from esker.node.config.settings import NodeConfig
from esker.node.net.tls_alert import ListenerContext
from esker.node.net.tls_expiry import read_expiry
from esker.protocol.secret import secure
from esker.protocol.tls_trust import configure_trust, presented_serials

log = logging.getLogger("esker.tls")

_VERSIONS = {
    "": ssl.TLSVersion.MAXIMUM_SUPPORTED,
    "TLS1.2": ssl.TLSVersion.TLSv1_2,
    "TLS1.3": ssl.TLSVersion.TLSv1_3,
}
_PEM_CRL = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", re.DOTALL)

Certificate = Mapping[str, Any]
"""A verified certificate as returned by `SSLSocket.getpeercert`, or an empty mapping."""


def certificate_of(transport: asyncio.BaseTransport) -> Certificate:
    """Return the other side's certificate, if it presented one and it was verified."""
    return transport.get_extra_info("peercert") or {}


class Tls:
    """The certificates and rules for one role: client listener, peer listener or peer dialer.

    `prefix` selects the flags: "" for clients, "peer-" for peers. Raises OSError, naming the flag
    and the file, if a file cannot be loaded.
    """

    def __init__(
        self,
        config: NodeConfig,
        prefix: str,
        purpose: ssl.Purpose,
        *,
        required: bool,
        protocols: Sequence[str] = (),
    ) -> None:
        self._protocols = protocols
        self._config = config
        self._prefix = prefix
        self._purpose = purpose
        self._required = required
        if prefix:
            self._certificate, self._key = config.peer_cert_file, config.peer_key_file
            self._ca_file, self._crl_file = config.peer_trusted_ca_file, config.peer_crl_file
            self._common_names = config.peer_cert_allowed_cn
            self._hostnames = config.peer_cert_allowed_hostname
        else:
            self._certificate, self._key = config.cert_file, config.key_file
            self._ca_file, self._crl_file = config.trusted_ca_file, config.client_crl_file
            self._common_names = config.client_cert_allowed_cn
            self._hostnames = config.client_cert_allowed_hostname
        certificate_flag = f"{prefix}cert-file"
        if purpose == ssl.Purpose.SERVER_AUTH:
            # As in etcd, the CRL applies only to incoming connections.
            self._crl_file = ""
            if config.peer_client_cert_file:
                self._certificate = config.peer_client_cert_file
                self._key = config.peer_client_key_file
                certificate_flag = "peer-client-cert-file"
        paths = self._certificate, self._key, self._ca_file, self._crl_file
        self._seen = {path: _stamp(path) for path in paths if path}
        self._context, self._revoked = self._build(), self._read_crl()
        self._expiry = dict.fromkeys((certificate_flag, f"{prefix}trusted-ca-file"))
        self._read_expiry()

    def expiry(self) -> dict[str, float]:
        """Return when the certificate and the CA of the next handshake expire, by flag name."""
        self.context()
        return {flag: end for flag, end in self._expiry.items() if end is not None}

    def _read_expiry(self) -> None:
        try:
            ends = read_expiry(self._certificate, self._ca_file)
        except OSError as error:  # OpenSSL accepts more than the parser does.
            log.warning("certificate expiry is not monitored: %s", error)
            ends = None, None
        self._expiry = dict(zip(self._expiry, ends, strict=True))

    def context(self) -> ssl.SSLContext:
        """Return the context for the next handshake, reloading the files if they have changed."""
        seen = {path: _stamp(path) for path in self._seen}
        if seen != self._seen:
            self._seen = seen
            # Read the CRL separately, so that a failed renewal cannot delay a revocation.
            try:
                self._revoked = self._read_crl()
            except OSError as error:
                log.error("the CRL has changed, keeping the old one: %s", error)
            try:
                self._context = self._build()
            except OSError as error:
                log.error("certificates have changed, keeping the old ones: %s", error)
            else:
                log.info("certificates have changed: %s", ", ".join(seen))
                self._read_expiry()
        return self._context

    def name_mismatch(self, certificate: Certificate) -> str:
        """Return why --*-allowed-cn or --*-allowed-hostname rejects a valid certificate, or ""."""
        name = common_name(certificate)
        if self._common_names and name not in self._common_names:
            wanted = " or ".join(map(repr, self._common_names))
            return f"the common name of its certificate is {name!r}, not {wanted}"
        if self._hostnames and not is_valid_for(certificate, self._hostnames):
            return f"its certificate is not valid for {' or '.join(map(repr, self._hostnames))}"
        return ""

    def revocation(self, transport: asyncio.BaseTransport) -> str:
        """Return why a connection is rejected if it presented a revoked certificate, or ""."""
        if self._revoked:
            for serial in presented_serials(transport.get_extra_info("ssl_object")):
                if serial in self._revoked:
                    return f"the certificate with serial number {serial:x} is revoked"
        return ""

    def user_of(self, transport: asyncio.BaseTransport) -> str:
        """Return the client certificate's common name if --client-cert-auth is set, or ""."""
        if not self._config.client_cert_auth:
            return ""
        return common_name(certificate_of(transport))

    def _read_crl(self) -> frozenset[int]:
        try:
            return _read_revoked_serials(self._crl_file) if self._crl_file else frozenset()
        except OSError as error:
            flag = f"--{self._prefix or 'client-'}crl-file"
            raise OSError(f"{flag} {self._crl_file}: {_reason(error)}") from error

    def _build(self) -> ssl.SSLContext:
        prefix, config = self._prefix, self._config
        ca_file = self._ca_file
        certificate, key = self._certificate, self._key
        context = (
            ListenerContext(ssl.PROTOCOL_TLS_SERVER)
            if self._purpose == ssl.Purpose.CLIENT_AUTH
            else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        )
        context.set_alpn_protocols(self._protocols)
        if config.secrets:
            secure(context, config.secrets)
            return context
        try:
            configure_trust(context, ca_file)
        except OSError as error:
            raise OSError(
                f"--{prefix}trusted-ca-file {ca_file}: cannot load the CA ({_reason(error)})"
            ) from error
        try:
            context.load_cert_chain(certificate, key)
        except OSError as error:
            raise OSError(
                f"--{prefix}cert-file {certificate} and --{prefix}key-file {key}: cannot load the"
                f" certificate and key ({_reason(error)})"
            ) from error
        if self._crl_file:
            # A session ticket holds only the leaf certificate, so a client could resume a session
            # to hide its revoked intermediate CA.
            context.options |= ssl.OP_NO_TICKET
            context.num_tickets = 0
        context.check_hostname = context.check_hostname and self._required
        context.verify_mode = ssl.CERT_REQUIRED if self._required else ssl.CERT_NONE
        context.minimum_version = _VERSIONS[config.tls_min_version]
        context.maximum_version = _VERSIONS[config.tls_max_version]
        if chosen := [name for name in config.cipher_suites if name in OPENSSL_NAMES]:
            context.set_ciphers(":".join(OPENSSL_NAMES[name] for name in chosen))
        elif config.cipher_suites:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        return context


def client_listener(
    config: NodeConfig, protocols: Sequence[str] = ("h2", "http/1.1")
) -> Tls | None:
    """Return the TLS configuration for https client URLs, or None without a certificate. Setting
    --trusted-ca-file makes client certificates mandatory.

    `protocols` are in order of preference. A proxy that offers both needs h2 to carry gRPC.
    """
    if not (config.cert_file or config.secrets):
        return None
    required = config.client_cert_auth or bool(config.trusted_ca_file)
    return Tls(config, "", ssl.Purpose.CLIENT_AUTH, required=required, protocols=protocols)


def peer_listener(config: NodeConfig) -> Tls | None:
    """Return the TLS configuration for https peer URLs, or None without a certificate. Setting
    --peer-trusted-ca-file makes peer certificates mandatory.
    """
    if not (config.peer_cert_file or config.secrets):
        return None
    required = config.peer_client_cert_auth or bool(config.peer_trusted_ca_file)
    return Tls(config, "peer-", ssl.Purpose.CLIENT_AUTH, required=required)


def peer_dialer(config: NodeConfig) -> Tls | None:
    """Return the TLS configuration for connecting to https peers, or None without a certificate.
    The peer's certificate is verified unless --peer-auto-tls is set.
    """
    if not (config.peer_cert_file or config.secrets):
        return None
    return Tls(config, "peer-", ssl.Purpose.SERVER_AUTH, required=not config.peer_auto_tls)


def common_name(certificate: Certificate) -> str:
    """Return the subject's common name, or "". If there are several, the last wins, as in Go."""
    fields: dict[str, str] = dict(chain.from_iterable(certificate.get("subject", ())))
    return fields.get("commonName", "")


def is_valid_for(certificate: Certificate, hosts: Sequence[str]) -> bool:
    names = certificate.get("subjectAltName", ())
    return any(_matches(kind, pattern, host) for kind, pattern in names for host in hosts)


def _matches(kind: str, pattern: str, wanted: str) -> bool:
    """Return whether a subjectAltName entry matches `wanted`, exactly or by a leading wildcard."""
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
    """Return a value that changes when the file does, or when a symlink to it is repointed."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def _reason(error: OSError) -> str:
    return error.strerror or str(error)


def _read_revoked_serials(path: str) -> frozenset[int]:
    """Return the serial numbers in a file with one DER CRL, or with any number of PEM CRLs.
    Raises OSError.

    As in etcd, the issuer, signature and dates of a CRL are ignored. OpenSSL's own check would
    lock out every client once the CRL expires, and the clients of any CA that has no CRL.
    """
    from cryptography import x509  # Slow to import, and rarely needed.

    data = Path(path).read_bytes()
    try:
        crls = [x509.load_pem_x509_crl(block) for block in _PEM_CRL.findall(data)]
        crls = crls or [x509.load_der_x509_crl(data)]
        return frozenset(entry.serial_number for crl in crls for entry in crl)
    except (ValueError, x509.InvalidVersion) as error:
        raise OSError("it contains no revocation list in DER or PEM format") from error
