"""etcd's YAML file: sections, value types, and precedence over all flags."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig

TEXT = """
name: 'n1'
data-dir:
wal-dir: ~
listen-client-urls: http://127.0.0.1:1,unix://n1.sock
listen-peer-urls: [http://127.0.0.1:2]
initial-advertise-peer-urls: http://127.0.0.1:2
initial-cluster: null
cors:
max-txn-ops: 7
snapshot-count: 500
auto-compaction-retention: 10m
backend-batch-interval: 50000000
grpc-keepalive-timeout: 3s
pre-vote: off
initial-election-tick-advance: no
proxy: off
log-outputs: [stderr, stdout]
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
socket-options: {reuse-address: true}
client-transport-security:
  cert-file: FILE
  key-file: FILE
  client-cert-auth: true
  trusted-ca-file: FILE
  allowed-cn: [alice, bob]
  allowed-hostname:
peer-transport-security:
  cert-file:
  auto-tls: false
  allowed-hostname:
"""


def read(path: Path, text: str, *arguments: str, **environment: str) -> NodeConfig:
    path.write_text(text)
    return load([f"--config-file={path}", *arguments], environment)


def test_every_kind_of_value(tmp_path: Path) -> None:
    path = tmp_path / "etcd.yml"
    config = read(path, TEXT.replace("FILE", str(path)))
    assert (config.name, config.data_dir, config.wal_dir) == ("n1", "n1.esker", "")
    assert config.client_urls == ("http://127.0.0.1:1", "unix://n1.sock")
    assert config.initial_cluster == {"n1": ("http://127.0.0.1:2",)}
    assert (config.max_txn_ops, config.snapshot_count, config.cors) == (7, 500, ())
    assert (config.backend_batch_interval, config.grpc_keepalive_timeout) == (50, 3_000)
    assert config.compaction == ("periodic", 600_000)
    assert not config.initial_election_tick_advance
    assert config.log_outputs == ("stderr", "stdout")
    assert len(config.cipher_suites) == 2
    assert (config.cert_file, config.client_cert_auth) == (str(path), True)
    assert config.client_cert_allowed_cn == ("alice", "bob")
    assert (config.peer_cert_file, config.peer_auto_tls) == ("", False)


def test_file_replaces_flags_and_variables(tmp_path: Path) -> None:
    path = tmp_path / "etcd.conf"
    config = read(path, "name: file\n", "--name=flag", "--max-wals=3", ETCD_MAX_TXN_OPS="8")
    assert (config.name, config.max_txn_ops) == ("file", 128)
    assert config.notes == (
        f"ignored because {path} replaces them: --max-wals, --name, ETCD_MAX_TXN_OPS",
    )


def test_unknown_keys_get_a_warning(tmp_path: Path) -> None:
    path = tmp_path / "etcd.yml"
    config = read(path, "name: a\nfrobnicate: 1\nclient-transport-security: {ca-file: x}\n")
    top, nested = config.notes
    assert top.startswith(f"{path}: frobnicate ") and "ignored" in top
    assert nested.startswith(f"{path}: client-transport-security: ca-file ") and "ignored" in nested


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *product(("etcd.yml", "n1.toml"), ("# nothing\n", "\ufeff")),
        *product(["etcd.yml"], ("---\n", "{}", "null", "name:\n", "client-transport-security:\n")),
        ("n1.toml", 'name = ""'),
    ],
)
def test_a_file_without_settings_is_rejected(name: str, text: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{name} has no settings"):
        read(tmp_path / name, text, "--name=flag")


WRONG = [
    ("max-txn-ops: many\n", ": max-txn-ops: 'many' is not an integer"),
    ("max-txn-ops: {a: 1}\n", ": max-txn-ops: expected a value or a list of values"),
    ("client-cert-auth: maybe\n", ": client-cert-auth: 'maybe' is neither true nor false"),
    ("name = 'toml'\n", "has no settings of the form `name: value`"),
    ("a: b: c\n", "is not valid YAML (a TOML file must end in .toml): mapping values"),
    ("discovery-config: {token: x}\n", "esker has no discovery"),
]


@pytest.mark.parametrize(("text", "message"), WRONG)
def test_invalid_file(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path / "etcd.yml", text)
    (found,) = caught.value.errors
    assert str(tmp_path / "etcd.yml") in found and message in found
