"""Which certificates are accepted: a matrix of chains, CA bundles, key usages, SANs and CRLs.

The expected values are the results of etcd 3.6.4 with the same files. `DIFFERENCES` has the cases
in which esker's result is another one; docs/differences.md gives the reasons.
"""

from __future__ import annotations

import asyncio
import datetime
import functools
import ipaddress
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Eku

from esker.client import Settings
from esker.client.transport.tls import make_context
from esker.node.config.settings import NodeConfig
from esker.node.net.tls import Tls, client_listener, peer_dialer, peer_listener
from esker.node.net.tls_listener import listen_tls

DAY = datetime.timedelta(days=1)
LOCALHOST = x509.DNSName("localhost")
LOOPBACK = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))

# How each certificate differs from the defaults of `issue`.
CERTIFICATES: dict[str, dict[str, Any]] = {
    "root": {"ca": True, "by": None},
    "other-root": {"ca": True, "by": None},
    "expired-root": {"ca": True, "by": None, "cn": "root", "key": "root", "age": 3},
    "cross-signed-root": {"ca": True, "by": "other-root", "cn": "root", "key": "root"},
    "rekeyed-root": {"ca": True, "by": None, "cn": "root"},
    "bare-root": {"ca": True, "by": None, "usage": None, "key_ids": False},
    "rekeyed-bare-root": {"ca": True, "by": None, "cn": "bare-root", "key_ids": False},
    "sub": {"ca": True},
    "expired-sub": {"ca": True, "cn": "sub", "key": "sub", "age": 3},
    "sibling-sub": {"ca": True},
    "sub-sub": {"ca": True, "by": "sub"},
    "last-sub": {"ca": True, "path_length": 0},
    "too-deep-sub": {"ca": True, "by": "last-sub"},
    "server-sub": {"ca": True, "eku": [Eku.SERVER_AUTH]},
    "no-signing-sub": {"ca": True, "usage": ["crl_sign"]},
    "constrained-sub": {"ca": True, "permitted": [x509.DNSName("example.com")]},
    "leaf": {},
    "second-leaf": {},
    "self-signed": {"by": None},
    "expired": {"age": 3},
    "future": {"age": -3},
    "bare": {"by": "bare-root", "usage": None, "key_ids": False},
    "client-eku": {"eku": [Eku.CLIENT_AUTH]},
    "server-eku": {"eku": [Eku.SERVER_AUTH]},
    "both-ekus": {"eku": [Eku.SERVER_AUTH, Eku.CLIENT_AUTH]},
    "any-eku": {"eku": [Eku.ANY_EXTENDED_KEY_USAGE]},
    "encipher-only": {"rsa_bits": 2048, "usage": ["key_encipherment"]},
    "rsa-1024": {"rsa_bits": 1024},
    "no-san": {"cn": "localhost", "sans": []},
    "dns-san": {"sans": [LOCALHOST]},
    "ip-san": {"sans": [LOOPBACK]},
    "foreign-san": {"sans": [x509.IPAddress(ipaddress.ip_address("192.0.2.1"))]},
}
"""In addition, "of-NAME" is a leaf that NAME has signed."""

ROLES = CLIENT, PEER, DIALER, CTL = "client-listener", "peer-listener", "peer-dialer", "eskerctl"
"""The components that verify a certificate. The last two connect to the host name "localhost"."""
ALL, NONE, LISTENERS, DIALERS = ROLES, (), (CLIENT, PEER), (DIALER, CTL)


class Case(NamedTuple):
    """The CA file, the presented chain, the roles in which etcd accepts it, and the DER CRL."""

    trusted: str
    chain: str
    accepted: tuple[str, ...]
    crl: dict[str, Any] | None = None


CASES = {
    "root CA": Case("root", "leaf", ALL),
    "unknown CA": Case("other-root", "leaf root", NONE),
    "full chain": Case("root", "of-sub sub root", ALL),
    "unordered chain": Case("root", "of-sub-sub sub other-root sub-sub", ALL),
    "missing intermediate": Case("root", "of-sub", NONE),
    "intermediate as anchor": Case("sub", "of-sub", ALL),
    "intermediate as anchor, full chain": Case("sub", "of-sub sub root", ALL),
    "intermediate as anchor, deeper chain": Case("sub", "of-sub-sub sub-sub", ALL),
    "parent of the anchor": Case("sub", "leaf root", NONE),
    "sibling of the anchor": Case("sub", "of-sibling-sub sibling-sub root", NONE),
    "leaf as anchor": Case("leaf", "leaf", ALL),
    "another leaf as anchor": Case("second-leaf", "leaf root", NONE),
    "self-signed leaf as anchor": Case("self-signed", "self-signed", ALL),
    "bundle of roots": Case("other-root root", "leaf", ALL),
    "bundle with an intermediate": Case("root sub", "of-sub", ALL),
    "intermediate with its expired root": Case("expired-root sub", "of-sub", ALL),
    "expired root": Case("expired-root", "leaf", NONE),
    "expired intermediate as anchor": Case("expired-sub", "of-sub", NONE),
    "expired and renewed root": Case("expired-root root", "leaf", ALL),
    "expired and renewed intermediate": Case("root", "of-sub expired-sub sub", ALL),
    "cross-signed root": Case("other-root", "leaf cross-signed-root", ALL),
    "roots with one name": Case("rekeyed-root root", "leaf", ALL),
    "roots with one name, no key IDs": Case("rekeyed-bare-root bare-root", "bare", ALL),
    "no key usage, no key IDs": Case("bare-root", "bare", ALL),
    "expired leaf": Case("root", "expired", NONE),
    "leaf not yet valid": Case("root", "future", NONE),
    "issuer is not a CA": Case("root", "of-leaf leaf", NONE),
    "anchor is not a CA": Case("leaf", "of-leaf", NONE),
    "issuer without keyCertSign": Case("root", "of-no-signing-sub no-signing-sub", NONE),
    "path too long": Case("root", "of-too-deep-sub too-deep-sub last-sub", NONE),
    "name constraint": Case("root", "of-constrained-sub constrained-sub", NONE),
    "clientAuth": Case("root", "client-eku", LISTENERS),
    "serverAuth": Case("root", "server-eku", DIALERS),
    "clientAuth and serverAuth": Case("root", "both-ekus", ALL),
    "serverAuth on the issuer": Case("root", "of-server-sub server-sub", DIALERS),
    "anyExtendedKeyUsage": Case("root", "any-eku", ALL),
    "no digitalSignature": Case("root", "encipher-only", ALL),
    "1024-bit RSA": Case("root", "rsa-1024", ALL),
    "host name only in the CN": Case("root", "no-san", LISTENERS),
    "DNS SAN": Case("root", "dns-san", ALL),
    "IP SAN": Case("root", "ip-san", LISTENERS),
    "SAN of another host": Case("root", "foreign-san", (CLIENT,)),
    "empty CRL": Case("root", "leaf", ALL, {"revoked": ""}),
    "revoked leaf": Case("root", "leaf", DIALERS, {"revoked": "second-leaf leaf"}),
    "another revoked leaf": Case("root", "leaf", ALL, {"revoked": "second-leaf"}),
    "expired CRL": Case("root", "leaf", ALL, {"revoked": "second-leaf", "age": 3}),
    "revoked by an expired CRL": Case("root", "leaf", DIALERS, {"revoked": "leaf", "age": 3}),
    "CRL not yet valid": Case("root", "leaf", ALL, {"revoked": "second-leaf", "age": -3}),
    "CA without a CRL": Case("root other-root", "of-other-root", ALL, {"revoked": "leaf"}),
    "revoked by another CA": Case("root", "leaf", DIALERS, {"revoked": "leaf", "by": "sub"}),
    "revoked intermediate": Case("root", "of-sub sub", DIALERS, {"revoked": "sub"}),
    "revoked anchor, not presented": Case("sub", "of-sub", ALL, {"revoked": "sub"}),
}

DIFFERENCES = {
    "roots with one name, no key IDs": NONE,
    "anyExtendedKeyUsage": NONE,
    "no digitalSignature": DIALERS,
    "1024-bit RSA": NONE,
    "SAN of another host": LISTENERS,
}


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: Any


@functools.cache
def issue(name: str) -> Issued:
    spec = {"by": name.removeprefix("of-")} if name.startswith("of-") else CERTIFICATES[name]
    key: Any = ec.generate_private_key(ec.SECP256R1())
    if "key" in spec:
        key = issue(spec["key"]).key
    elif "rsa_bits" in spec:
        key = rsa.generate_private_key(65537, spec["rsa_bits"])
    subject = x509.Name.from_rfc4514_string(f"CN={spec.get('cn', name)}")
    by = spec.get("by", "root")
    issuer, signer = (issue(by).certificate.subject, issue(by).key) if by else (subject, key)
    start, end = validity(spec.get("age", 0))
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), serial, start, end)
    for extension in extensions(spec, key, signer):
        builder = builder.add_extension(extension, critical=False)
    return Issued(builder.sign(signer, hashes.SHA256()), key)


def extensions(spec: dict[str, Any], key: Any, signer: Any) -> list[x509.ExtensionType]:
    is_ca = spec.get("ca", False)
    found: list[x509.ExtensionType] = [x509.BasicConstraints(is_ca, spec.get("path_length"))]
    if usage := spec.get("usage", ["key_cert_sign"] if is_ca else ["digital_signature"]):
        bits = ("digital_signature", "", "key_encipherment", "", "", "key_cert_sign", "crl_sign")
        found.append(x509.KeyUsage(*(bit in usage for bit in (*bits, "", ""))))
    if sans := spec.get("sans", [] if is_ca else [LOCALHOST, LOOPBACK]):
        found.append(x509.SubjectAlternativeName(sans))
    if "eku" in spec:
        found.append(x509.ExtendedKeyUsage(spec["eku"]))
    if "permitted" in spec:
        found.append(x509.NameConstraints(spec["permitted"], None))
    if spec.get("key_ids", True):
        found.append(x509.SubjectKeyIdentifier.from_public_key(key.public_key()))
        found.append(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()))
    return found


def validity(age: int) -> tuple[datetime.datetime, datetime.datetime]:
    """Return a period of two days whose middle was `age` days ago."""
    middle = datetime.datetime.now(datetime.UTC).replace(tzinfo=None) - age * DAY
    return middle - DAY, middle + DAY


def make_crl(encoding: Encoding, revoked: str, by: str = "root", age: int = 0) -> bytes:
    start, end = validity(age)
    builder = x509.CertificateRevocationListBuilder(issue(by).certificate.subject, start, end)
    for name in revoked.split():
        entry = x509.RevokedCertificateBuilder(issue(name).certificate.serial_number, start)
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(issue(by).key, hashes.SHA256()).public_bytes(encoding)


def write_pem(path: Path, names: str, *, with_key: bool = False) -> str:
    issued = [issue(name) for name in names.split()]
    blocks = [each.certificate.public_bytes(Encoding.PEM) for each in issued]
    if with_key:
        blocks += [issued[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())]
    path.write_bytes(b"".join(blocks))
    return str(path)


def member_config(directory: Path, trusted: str, crl: bytes | None) -> NodeConfig:
    own = write_pem(directory / "member.pem", "second-leaf", with_key=True)
    ca_file = write_pem(directory / "ca.pem", trusted)
    files: dict[str, Any] = {"cert_file": own, "key_file": own, "trusted_ca_file": ca_file}
    files |= {f"peer_{name}": path for name, path in files.items()}
    if crl is not None:
        (directory / "crl").write_bytes(crl)
        files["client_crl_file"] = files["peer_crl_file"] = str(directory / "crl")
    return NodeConfig(**files)


def presenter(directory: Path, chain: str, *, server: bool) -> ssl.SSLContext:
    """Return a context that presents `chain` and verifies nothing."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.load_cert_chain(write_pem(directory / "chain.pem", chain, with_key=True))
    return context


class Greeter(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        transport.write(b"!")
        transport.close()


def connect(
    port: int, context: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[bool, ssl.SSLSession | None]:
    """Return whether both sides accepted the connection, and the session for resuming it."""
    with (
        socket.create_connection(("127.0.0.1", port), 30) as plain,
        context.wrap_socket(plain, False, False, True, "localhost", session) as connection,
    ):
        try:
            connection.do_handshake()
            return connection.recv(1) == b"!", connection.session
        except (ssl.SSLError, ConnectionError):
            return False, connection.session


@asynccontextmanager
async def listening(tls: Tls | None) -> AsyncIterator[int]:
    assert tls is not None
    listener = await listen_tls(tls, Greeter, "127.0.0.1", 0)
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        listener.close()


async def accepting_roles(directory: Path, config: NodeConfig, chain: str) -> tuple[str, ...]:
    accepted = {}
    client = presenter(directory, chain, server=False)
    for role, tls in ((CLIENT, client_listener(config)), (PEER, peer_listener(config))):
        async with listening(tls) as port:
            accepted[role], _ = await asyncio.to_thread(connect, port, client)
    dialer = peer_dialer(config)
    assert dialer is not None
    ctl = make_context(Settings(cacert=config.trusted_ca_file), "h2")
    context = presenter(directory, chain, server=True)
    loop = asyncio.get_running_loop()
    async with await loop.create_server(Greeter, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        for role, verifier in ((DIALER, dialer.context()), (CTL, ctl)):
            accepted[role], _ = await asyncio.to_thread(connect, port, verifier)
    return tuple(role for role in ROLES if accepted[role])


@pytest.mark.parametrize("name", CASES)
def test_matrix(name: str, tmp_path: Path) -> None:
    case = CASES[name]
    config = member_config(tmp_path, case.trusted, case.crl and make_crl(Encoding.DER, **case.crl))
    accepted = asyncio.run(accepting_roles(tmp_path, config, case.chain))
    assert accepted == DIFFERENCES.get(name, case.accepted)


@pytest.mark.parametrize(
    ("chain", "accepted"), [("leaf", DIALERS), ("of-sub sub", DIALERS), ("dns-san", ALL)]
)
def test_several_pem_crls(chain: str, accepted: tuple[str, ...], tmp_path: Path) -> None:
    crls = make_crl(Encoding.PEM, "leaf", age=3) + make_crl(Encoding.PEM, "of-sub", by="sub")
    config = member_config(tmp_path, "root", crls)
    assert asyncio.run(accepting_roles(tmp_path, config, chain)) == accepted


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_session_resumption_does_not_bypass_the_crl(
    version: ssl.TLSVersion, tmp_path: Path
) -> None:
    config = member_config(tmp_path, "root", make_crl(Encoding.DER, "sub"))
    client = presenter(tmp_path, "of-sub sub", server=False)
    client.maximum_version = version

    async def connect_twice() -> tuple[bool, bool]:
        async with listening(client_listener(config)) as port:
            first, session = await asyncio.to_thread(connect, port, client)
            second, _ = await asyncio.to_thread(connect, port, client, session)
        return first, second

    assert asyncio.run(connect_twice()) == (False, False)


def test_a_broken_certificate_file_does_not_block_a_crl_update(tmp_path: Path) -> None:
    config = member_config(tmp_path, "root", make_crl(Encoding.DER, ""))
    client = presenter(tmp_path, "leaf", server=False)

    async def connect_twice() -> tuple[bool, bool]:
        async with listening(client_listener(config)) as port:
            before, _ = await asyncio.to_thread(connect, port, client)
            (tmp_path / "member.pem").write_bytes(b"a failed renewal")
            (tmp_path / "crl").write_bytes(make_crl(Encoding.DER, "leaf"))
            after, _ = await asyncio.to_thread(connect, port, client)
        return before, after

    assert asyncio.run(connect_twice()) == (True, False)
