"""When a member's certificates expire, and what it logs about that."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from esker.node.config.settings import NodeConfig
from esker.node.net.tls import client_listener
from esker.node.net.tls_expiry import DAY_SECONDS, CertificateExpiry, read_expiry
from tests.cluster.certificates import Authority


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
