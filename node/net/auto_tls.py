"""Self-signed certificates for `--auto-tls` and `--peer-auto-tls`.

    <data-dir>/fixtures/client/cert.pem, key.pem     for its https client URLs
    <data-dir>/fixtures/peer/cert.pem, key.pem       for its https peer URLs

The paths are the same as etcd's. A self-signed certificate protects against eavesdropping, but does
not authenticate the member.
"""

from __future__ import annotations

import datetime
import ipaddress
import logging
import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from esker.node.config.settings import NodeConfig

log = logging.getLogger("esker.tls")


def with_auto_tls(config: NodeConfig) -> NodeConfig:
    """Return `config` with the paths of self-signed certificates filled in. Certificates that are
    configured explicitly take precedence. Raises OSError if a file cannot be written.
    """
    if config.cert_file:
        config = replace(config, auto_tls=False)
    if config.peer_cert_file:
        config = replace(config, peer_auto_tls=False)
    if config.auto_tls:
        certificate, key = _files(config, "client", config.client_urls + config.listen_metrics_urls)
        config = replace(config, cert_file=certificate, key_file=key)
    if config.peer_auto_tls:
        certificate, key = _files(config, "peer", config.listen_peer_urls)
        config = replace(config, peer_cert_file=certificate, peer_key_file=key)
    return config


def _files(config: NodeConfig, kind: str, urls: Iterable[str]) -> tuple[str, str]:
    """Return the paths of a certificate and its key, generating them if they are missing or expire
    within a month.
    """
    # Slow to import, and most members do not need it.
    from cryptography import x509

    directory = Path(config.data_dir, "fixtures", kind)
    certificate, key = directory / "cert.pem", directory / "key.pem"
    now = datetime.datetime.now(datetime.UTC)
    if certificate.exists() and key.exists():
        found = x509.load_pem_x509_certificate(certificate.read_bytes())
        if found.not_valid_after_utc > now + datetime.timedelta(days=30):
            return str(certificate), str(key)
    for created in (directory.parent.parent, directory.parent, directory):
        created.mkdir(mode=0o700, parents=True, exist_ok=True)
    hosts = sorted({urlsplit(url).hostname or "localhost" for url in urls})
    end = now + datetime.timedelta(days=365 * config.self_signed_cert_validity)
    for path, data in zip((certificate, key), _generate(hosts, now, end), strict=True):
        path.unlink(missing_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(data)
    log.info("generated a certificate", extra={"file": str(certificate), "until": end.isoformat()})
    return str(certificate), str(key)


def _generate(
    hosts: list[str], begin: datetime.datetime, end: datetime.datetime
) -> tuple[bytes, bytes]:
    """Return a new certificate for `hosts`, and its key, in PEM form."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "esker")])
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin - datetime.timedelta(minutes=5))
        .not_valid_after(end)
        .add_extension(x509.SubjectAlternativeName([_host(host) for host in hosts]), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    encoding = serialization.Encoding.PEM
    secret = key.private_bytes(
        encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(encoding), secret


def _host(host: str) -> Any:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
