"""A CA for tests, which writes its certificates as PEM files."""

from __future__ import annotations

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

LOOPBACK = "127.0.0.1"
LIFETIME = datetime.timedelta(days=1)


class Authority:
    """Issues certificates for loopback addresses. `certificate` is the CA's own."""

    def __init__(self, directory: Path, name: str = "authority") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.certificate = directory / f"{name}.pem"
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _named(name)
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        usage = x509.KeyUsage(
            key_cert_sign=True,
            crl_sign=True,
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = self._builder(self._name, self._key).add_extension(usage, critical=True)
        signed = builder.add_extension(constraints, critical=True).sign(self._key, hashes.SHA256())
        self.certificate.write_bytes(signed.public_bytes(serialization.Encoding.PEM))

    def issue(
        self,
        name: str,
        *,
        host: str = "localhost",
        address: str = LOOPBACK,
        expired: bool = False,
        days: float = 365,
    ) -> tuple[Path, Path]:
        """Issue a server or client certificate for `address`, and for `host` unless that is empty.
        Return (certificate, key).
        """
        key = ec.generate_private_key(ec.SECP256R1())
        hosts = [x509.DNSName(host)] if host else []
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address)), *hosts])
        builder = self._builder(_named(name), key, days=-0.5 if expired else days)
        signed = builder.add_extension(names, critical=False).sign(self._key, hashes.SHA256())
        certificate, private = self.directory / f"{name}.pem", self.directory / f"{name}-key.pem"
        certificate.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
        private.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return certificate, private

    def revoke(self, *certificates: Path) -> Path:
        """Write a CRL that revokes exactly these certificates."""
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self._name)
        builder = builder.last_update(now - LIFETIME).next_update(now + LIFETIME)
        for path in certificates:
            number = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
            revoked = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(now)
            builder = builder.add_revoked_certificate(revoked.build())
        path = self.directory / "revocations.pem"
        signed = builder.sign(self._key, hashes.SHA256())
        path.write_bytes(signed.public_bytes(serialization.Encoding.PEM))
        return path

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *, days: float = 365
    ) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        # Since Python 3.13, default TLS contexts require both key identifiers.
        subject_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - LIFETIME)
            .not_valid_after(now + datetime.timedelta(days=days))
            .add_extension(subject_id, critical=False)
            .add_extension(issuer_id, critical=False)
        )


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
