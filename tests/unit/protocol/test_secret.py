"""Mutual TLS from a shared secret."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress

import pytest

from esker.node.config.load import ConfigError, load
from esker.protocol.secret import _credentials, read_secrets, secure

OLD, NEW, OTHER = "o" * 32, "n" * 32, "x" * 32


def accept_each_other(client: tuple[str, ...], server: tuple[str, ...]) -> bool:
    up, down, ends = ssl.MemoryBIO(), ssl.MemoryBIO(), []
    for protocol, secrets, pipes in (
        (ssl.PROTOCOL_TLS_CLIENT, client, (down, up)),
        (ssl.PROTOCOL_TLS_SERVER, server, (up, down)),
    ):
        secure(context := ssl.SSLContext(protocol), secrets)
        ends.append(context.wrap_bio(*pipes, server_side=protocol == ssl.PROTOCOL_TLS_SERVER))
    try:
        for end in ends * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return all(end.getpeercert() for end in ends)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ((OLD,), (OLD,), True),
        ((NEW, OLD), (OLD,), True),
        ((NEW, OLD), (NEW,), True),
        ((NEW, OLD), (OLD, NEW), True),
        ((NEW,), (OLD,), False),
        ((NEW, OLD), (OTHER,), False),
    ],
)
def test_one_common_secret_is_enough(one, other, expected) -> None:
    assert accept_each_other(one, other) is accept_each_other(other, one) is expected


@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="it needs Linux")
def test_no_file_system_has_to_be_writable(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert accept_each_other((OLD,), (OLD,))


def test_a_system_without_files_in_memory(tmp_path, monkeypatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert accept_each_other((OLD,), (OLD,))
    assert not os.listdir(tmp_path)


def test_every_release_derives_the_same_authority() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=_credentials((OLD,)).authorities)
    assert context.get_ca_certs()[0]["subject"] == (
        (("organizationName", "esker 492dbd81ed3655130a27d09824d37413"),),
    )


def test_a_file_may_come_from_any_editor(tmp_path) -> None:
    (path := tmp_path / "secret").write_text(f"\ufeff{NEW} \r\n\r\n{OLD}\r\n")
    assert read_secrets(path) == (NEW, OLD)
    path.write_text(f"# The secret of the cluster. Do not commit it.\n{NEW}")
    with pytest.raises(ValueError, match="without spaces"):
        read_secrets(path)
    path.write_text(f"{'#' * 40}\n{NEW}")
    with pytest.raises(ValueError, match="letter or digit"):
        read_secrets(path)
    path.write_text(NEW, "utf-16")
    with pytest.raises(ValueError, match="not UTF-8"):
        read_secrets(path)


@pytest.mark.parametrize(
    ("flags", "secret", "cause"),
    [
        ([], "", "ESKER_SECRET: the secret has 0 characters"),
        (["--secret-file=/no/such/file"], OLD, "--secret-file: cannot read"),
        (["--peer-auto-tls"], OLD, "--peer-auto-tls: certificates are derived"),
    ],
)
def test_a_member_never_starts_open_by_mistake(flags, secret, cause) -> None:
    with pytest.raises(ConfigError, match=cause):
        load(flags, {"ESKER_SECRET": secret})
