"""Adopts a copy of etcd's files, and runs a member on it that only this user can reach."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from esker.client import BlockingClient, connect_blocking
from esker.client.settings import Settings
from esker.mvcc.lmdb.generations import current_file
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BootstrapError, Directories
from esker.node.files.etcd_files.convert import open_etcd_file
from esker.node.files.etcd_files.directory import DATABASE, EtcdDirectory
from esker.node.runtime.failpoint import ignore
from esker.node.storage.adoption import Adoption
from esker.process.launcher import MemberProcess, as_flags, child_environment
from esker.protocol.messages import Member
from esker.protocol.unix_sockets import NO_PEER_URL, SERVE_FOLDER, url_in
from esker.raft.wal.disk import OsDisk
from esker.snapshots.reporter import Reporter

_KEPT_FLAGS = (
    *("quota_backend_bytes", "auth_token", "cert_file", "key_file", "client_cert_auth"),
    *("trusted_ca_file", "client_crl_file", "client_cert_allowed_cn"),
    *("client_cert_allowed_hostname", "cipher_suites", "tls_min_version", "tls_max_version"),
)
"""The trial gets only these, so no flag can make it write to etcd's files, or open a port."""


def adopt(config: NodeConfig, reporter: Reporter) -> EtcdDirectory:
    """Adopt the directory as its only member, and return what it held.

    Raises BootstrapError and OSError.
    """
    with closing(Adoption(config, OsDisk(), ignore)) as adoption:
        found = adoption.read()
        alone = found._replace(members=[Member(found.member, config.name, [NO_PEER_URL])])
        with reporter.counting("convert", in_bytes=True) as progress:
            adoption.prepare_conversion(alone, found.progress.term + 1, 1, progress.advance)
        adoption.commit()
        adoption.finish()
    return found


@contextmanager
def running(config: NodeConfig, login: Settings, *, is_tls: bool) -> Iterator[BlockingClient]:
    """Start a member on an adopted directory, and yield a client. Raises BootstrapError."""
    directory = Path(config.data_dir)
    (directory / SERVE_FOLDER).mkdir()
    url = url_in(directory)
    url = url.replace("unix", "unixs", 1) if is_tls else url
    member = MemberProcess(
        config.name,
        client_url=url,
        peer_url=NO_PEER_URL,
        data_dir=directory,
        log_path=directory / "log",
    )
    member.flags = as_flags({name: getattr(config, name) for name in _KEPT_FLAGS}) | {
        "listen-peer-urls": "",
        "advertise-client-urls": "",
        "auto-compaction-retention": "0",
    }
    member.spawn({**child_environment(), "_ESKER_EMBEDDED": "1"})
    try:
        member.wait_until(lambda progress: progress.is_ready or bool(progress.problem), math.inf)
        if not (member.running and member.progress().is_ready):
            raise BootstrapError(member.progress().problem or member.log_tail(1))
        # The socket is private, and has no name that the certificate could list.
        settings = vars(replace(login, endpoints=url, skip_verify=is_tls))
        with connect_blocking(**settings) as client:
            yield client
    finally:
        member.kill()


def was_bumped(config: NodeConfig) -> bool:
    """Whether the adopted database had the empty row with which a restore raises the revision."""
    with open_etcd_file(os.path.join(config.data_dir, "member.etcd", "snap", DATABASE)) as file:
        return not all(message for _, message in file.rows(b"key"))


def database_bytes(config: NodeConfig) -> int:
    return os.stat(current_file(Directories.of(config).backend)).st_blocks * 512
