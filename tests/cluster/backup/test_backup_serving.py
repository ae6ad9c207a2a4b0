"""`backup run --listen-restore` gives snapshots only to the members of its cluster."""

from __future__ import annotations

import ssl
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.cluster.backups import BackupProcess
from tests.cluster.certificates import Authority
from tests.cluster.harness import free_port
from tests.waiting import wait_until


def status_of(url: str, **options: object) -> int:
    try:
        with urllib.request.urlopen(url, timeout=30, **options) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_the_backup_serves_only_members(tmp_path: Path) -> None:
    """409 means that the caller was admitted, and that the backup is empty."""
    address = f"127.0.0.1:{free_port()}"
    for host, expected in (("127.0.0.2", 403), ("127.0.0.1", 409)):
        at, flag = f"{host}:{free_port()}", f"--listen-restore={address}"
        with BackupProcess(tmp_path / "backup", at, tmp_path / "log", flag):
            wait_until("it listens", lambda: status_of(f"http://{address}/snapshot") > 0)
            assert status_of(f"http://{address}/snapshot") == expected


def test_with_tls_the_backup_serves_only_members(tmp_path: Path) -> None:
    authority, address = Authority(tmp_path), f"127.0.0.1:{free_port()}"
    own, client = authority.issue("member", host="*.peers.test"), authority.issue("client")
    flags = f"--cacert={authority.certificate}", f"--cert={own[0]}", f"--key={own[1]}"

    def status(*pair: Path) -> int:
        context = ssl.create_default_context(cafile=authority.certificate)
        if pair:
            context.load_cert_chain(*pair)
        return status_of(f"https://{address}/snapshot", context=context)

    at = "https://n1.peers.test:2379"
    with BackupProcess(tmp_path / "b", at, tmp_path / "log", f"--listen-restore={address}", *flags):
        wait_until("it listens", lambda: status(*own) > 0)
        assert (status(*own), status(*client)) == (409, 403)
        with pytest.raises(OSError):
            status()
