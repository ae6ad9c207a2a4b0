"""The certificates that a member accepts, the values of the TLS flags, and the cipher suites."""

from __future__ import annotations

import ssl
import time
from pathlib import Path
from typing import Any

import pytest

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig
from esker.node.net.auto_tls import with_auto_tls
from esker.node.net.tls import client_listener, peer_dialer, peer_listener
from esker.node.net.tls_expiry import DAY_SECONDS, CertificateExpiry, read_expiry
from tests.cluster.certificates import Authority

SUITE = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def files(authority: Authority) -> dict[str, str]:
    certificate, key = authority.issue("member")
    trusted = str(authority.certificate)
    both = {"cert_file": str(certificate), "key_file": str(key), "trusted_ca_file": trusted}
    return both | {f"peer_{name}": path for name, path in both.items()}


def config_of(files: dict[str, str], **settings: Any) -> NodeConfig:
    return NodeConfig(**files, **settings)


def shown(name: str, *names: tuple[str, str]) -> dict[str, Any]:
    """A certificate in the form that the ssl module returns."""
    subject = ((("organizationName", "o"),), (("commonName", "first"),), (("commonName", name),))
    return {"subject": subject, "subjectAltName": names}


def test_allowed_common_name(files: dict[str, str]) -> None:
    config = config_of(files, peer_cert_allowed_cn=("member", "spare"))
    for side in (peer_listener(config), peer_dialer(config)):
        assert side is not None
        assert side.name_mismatch(shown("member")) == side.name_mismatch(shown("spare")) == ""
        assert "is 'other', not 'member'" in side.name_mismatch(shown("other"))
        assert "is ''" in side.name_mismatch({})
    for names, is_allowed in (((), True), (("alice",), False)):
        clients = client_listener(config_of(files, client_cert_allowed_cn=names))
        assert clients is not None and (clients.name_mismatch(shown("other")) == "") == is_allowed


NAMES = [
    ("node.example", ("DNS", "node.example"), True),
    ("NODE.example", ("DNS", "node.EXAMPLE"), True),
    ("node.example", ("DNS", "*.example"), True),
    ("a.node.example", ("DNS", "*.example"), False),
    ("example", ("DNS", "*.example"), False),
    (".example", ("DNS", "*.example"), False),
    ("node.example", ("DNS", "node.exampl"), False),
    ("node.example", ("DNS", "*"), False),
    ("10.0.0.1", ("IP Address", "10.0.0.1"), True),
    ("10.0.0.1", ("IP Address", "10.0.0.2"), False),
    ("::1", ("IP Address", "0:0:0:0:0:0:0:1"), True),
    ("node.example", ("IP Address", "10.0.0.1"), False),
    ("node.example", ("URI", "node.example"), False),
]


@pytest.mark.parametrize(("wanted", "name", "good"), NAMES)
def test_allowed_hostname(
    files: dict[str, str], wanted: str, name: tuple[str, str], good: bool
) -> None:
    config = config_of(
        files, peer_cert_allowed_hostname=(wanted,), client_cert_allowed_hostname=(wanted,)
    )
    for side in (peer_listener(config), client_listener(config)):
        assert side is not None
        assert (side.name_mismatch(shown(wanted, name)) == "") == good
        assert repr(wanted) in side.name_mismatch(shown(wanted))


def test_the_common_name_is_a_user_only_with_client_cert_auth(files: dict[str, str]) -> None:
    class Transport:
        def get_extra_info(self, name: str) -> Any:
            return shown("alice") if name == "peercert" else None

    for wanted, user in ((True, "alice"), (False, "")):
        side = client_listener(config_of(files, client_cert_auth=wanted))
        assert side is not None and side.user_of(Transport()) == user  # type: ignore[arg-type]


def test_the_context_is_reloaded_when_a_file_changes(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"

    def install(name: str) -> None:
        for source, target in zip(authority.issue(name), (certificate, key), strict=True):
            target.write_bytes(source.read_bytes())

    install("one")
    side = client_listener(NodeConfig(cert_file=str(certificate), key_file=str(key)))
    assert side is not None
    first = side.context()
    assert side.context() is first
    key.unlink()
    assert side.context() is first
    assert f"--key-file {key}" in caplog.text
    install("two")
    second = side.context()
    assert second is not first
    assert side.context() is second


def test_versions(files: dict[str, str]) -> None:
    for low, high in (("TLS1.2", ""), ("TLS1.3", ""), ("TLS1.2", "TLS1.2")):
        side = peer_dialer(config_of(files, tls_min_version=low, tls_max_version=high))
        assert side is not None
        context = side.context()
        assert context.minimum_version.name == low.replace(".", "_").replace("TLS", "TLSv")
        assert (context.maximum_version == ssl.TLSVersion.MAXIMUM_SUPPORTED) == (high == "")


REJECTED = [
    (["--key-file=CERT"], "--cert-file and --key-file must be given together"),
    (["--client-cert-auth"], "--client-cert-auth: needs --trusted-ca-file"),
    (["--client-crl-file=CERT"], "--client-crl-file: needs --trusted-ca-file"),
    (["--peer-crl-file=/nowhere"], "--peer-crl-file: no such file: /nowhere"),
    (["--peer-cert-allowed-cn=x"], "--peer-cert-allowed-cn: needs --peer-trusted-ca-file"),
    (["--client-cert-allowed-hostname=x"], "-hostname: needs --trusted-ca-file"),
    (
        ["--peer-cert-allowed-cn=x", "--peer-cert-allowed-hostname=x"],
        "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive",
    ),
    (["--tls-min-version=TLS1.1"], "'TLS1.1' is not one of TLS1.2, TLS1.3"),
    (
        ["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
        "--tls-min-version: TLS1.3 is above --tls-max-version (TLS1.2)",
    ),
    (["--cipher-suites=TLS_NONE"], "--cipher-suites: unknown TLS 1.2 cipher suite 'TLS_NONE'"),
    (
        [f"--cipher-suites={SUITE}", "--tls-min-version=TLS1.3"],
        "--cipher-suites: TLS 1.3 cipher suites are not configurable",
    ),
]


HTTPS = [
    *("--auto-tls", "--listen-client-urls=https://[::1]:1", "--advertise-client-urls=https://h:1"),
    *("--peer-auto-tls", "--listen-peer-urls=https://[::1]:2"),
]


@pytest.mark.parametrize(
    ("arguments", "fault"), REJECTED, ids=[" ".join(row[0]) for row in REJECTED]
)
def test_invalid_flags(arguments: list[str], fault: str, authority: Authority) -> None:
    given = [argument.replace("CERT", str(authority.certificate)) for argument in arguments]
    with pytest.raises(ConfigError) as caught:
        load([*HTTPS, *given], {})
    assert fault in str(caught.value)


def test_an_invalid_crl(files: dict[str, str], tmp_path: Path) -> None:
    empty = tmp_path / "empty.pem"
    empty.write_bytes(b"")
    for path in (str(empty), files["cert_file"]):
        with pytest.raises(OSError, match=f"--client-crl-file {path}: .*no revocation list"):
            client_listener(config_of(files, client_crl_file=path))
    dialer = peer_dialer(config_of(files, peer_crl_file=str(empty)))
    assert dialer is not None, "the list is for who dials us"


def test_a_separate_peer_client_certificate(
    files: dict[str, str], authority: Authority, tmp_path: Path
) -> None:
    certificate, key = authority.issue("caller")
    own = {"peer_client_cert_file": str(certificate), "peer_client_key_file": str(key)}
    assert peer_dialer(config_of(files, **own)) is not None
    missing = {"peer_client_cert_file": str(tmp_path / "none"), "peer_client_key_file": str(key)}
    assert peer_listener(config_of(files, **missing)) is not None
    with pytest.raises(OSError, match="none"):
        peer_dialer(config_of(files, **missing))


def test_auto_tls(files: dict[str, str], tmp_path: Path) -> None:
    settings: dict[str, Any] = {"data_dir": str(tmp_path), "auto_tls": True, "peer_auto_tls": True}
    config = with_auto_tls(NodeConfig(**settings))
    assert config.cert_file == str(tmp_path / "fixtures/client/cert.pem")
    for path in (config.key_file, config.peer_key_file, config.peer_cert_file):
        assert Path(path).stat().st_mode & 0o777 == 0o600
    listener, dialer = client_listener(config), peer_dialer(config)
    assert listener is not None and listener.context().verify_mode == ssl.CERT_NONE
    assert dialer is not None and dialer.context().verify_mode == ssl.CERT_NONE
    made = Path(config.cert_file).read_bytes()
    assert with_auto_tls(NodeConfig(**settings)) == config
    assert Path(config.cert_file).read_bytes() == made
    given = with_auto_tls(config_of(files, **settings))
    assert (given.cert_file, given.auto_tls) == (files["cert_file"], False)


# -- when certificates expire, and what a member logs about that


def days_left(end: float | None) -> int:
    assert end is not None
    return round((end - time.time()) / DAY_SECONDS)


def test_the_expiry_follows_reloads_but_not_failed_ones(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.issue("member", days=2)
    ca = str(authority.certificate)
    tls = client_listener(
        NodeConfig(cert_file=str(certificate), key_file=str(key), trusted_ca_file=ca)
    )
    assert tls is not None
    assert days_left(tls.expiry()["cert-file"]) == 2
    assert days_left(tls.expiry()["trusted-ca-file"]) == 365
    authority.issue("member", days=90)
    assert days_left(tls.expiry()["cert-file"]) == 90
    authority.issue("without-its-key", days=200)[0].replace(certificate)
    assert days_left(tls.expiry()["cert-file"]) == 90


def test_in_a_bundle_the_issuer_counts_or_else_the_last_to_expire(tmp_path: Path) -> None:
    issuer = Authority(tmp_path)
    others = [issuer.issue(f"ca{days}", days=days)[0] for days in (1, 900)]
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(b"".join(path.read_bytes() for path in (*others, issuer.certificate)))
    assert days_left(read_expiry(str(issuer.issue("member")[0]), str(bundle))[1]) == 365
    assert days_left(read_expiry("", str(bundle))[1]) == 900
    assert days_left(read_expiry(str(bundle), "")[0]) == 1, "a chain ends with its first link"


def test_the_log_warns_once_a_day(caplog: pytest.LogCaptureFixture) -> None:
    expiry = CertificateExpiry([lambda: {"cert-file": 20 * DAY_SECONDS}])
    for hour in range(21 * 24):
        expiry.check(hour * 3600 + 1)
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 14 + ["ERROR"]


def test_a_listener_offers_only_the_chosen_suites(files: dict[str, str]) -> None:
    config = config_of(files, cipher_suites=("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",))
    side = client_listener(config)
    assert side is not None
    names = [each["name"] for each in side.context().get_ciphers() if each["protocol"] != "TLSv1.3"]
    assert names == ["ECDHE-ECDSA-AES256-GCM-SHA384"]
