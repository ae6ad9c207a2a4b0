"""Flags: sources, precedence, invalid values and error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NO_QUOTA_BYTES, read_retention


def errors(*arguments: str, **environment: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        load(arguments, environment)
    return caught.value.errors


# Accepted spellings

ACCEPTED = [
    (["--name", "n1"], "name", "n1"),
    (["-name", "n1"], "name", "n1"),
    (["--name=a", "--name=b"], "name", "b"),
    (["--name=n1"], "data_dir", "n1.esker"),
    (["--name=n1"], "initial_cluster", {"n1": ("http://localhost:2380",)}),
    (["--data-dir", "-odd"], "data_dir", "-odd"),
    (["--force-new-cluster"], "force_new_cluster", True),
    (["--strict-reconfig-check", "false"], "strict_reconfig_check", False),
    (["--strict-reconfig-check=F", "--name=x"], "strict_reconfig_check", False),
    (["--strict-reconfig-check", "--name=x"], "strict_reconfig_check", True),
    (["--quota-backend-bytes=0"], "quota_backend_bytes", 2 << 30),
    (["--quota-backend-bytes=-1"], "quota_backend_bytes", NO_QUOTA_BYTES),
    (["--backend-batch-interval=50ms"], "backend_batch_interval", 50),
    (
        ["--experimental-watch-progress-notify-interval=1m"],
        "watch_progress_notify_interval",
        60_000,
    ),
    (["--experimental-enable-lease-checkpoint"], "lease_checkpoint_ms", 300_000),
    (["--experimental-enable-lease-checkpoint=false"], "lease_checkpoint_ms", 0),
    (["--experimental-enable-lease-checkpoint-persist=false"], "lease_checkpoint_ms", 0),
    (["--experimental-initial-corrupt-check"], "initial_corrupt_check", True),
    (["--debug"], "log_level", "debug"),
    (
        ["--advertise-client-urls=https://[10.0.0.5]:1,http://[::1]:2"],
        "advertise_client_urls",
        ("http://[::1]:2", "https://10.0.0.5:1"),
    ),
    (["--debug=false"], "log_level", "info"),
    (["--log-output=stdout"], "log_outputs", ("stdout",)),
    (["--backend-batch-interval="], "backend_batch_interval", 1000),
    (["--backend-batch-limit=0"], "backend_batch_limit", 10_000),
    (["--host-whitelist="], "host_whitelist", ("*",)),
    (["--data-dir="], "data_dir", "default.esker"),
    (["--enable-pprof", "--name=x"], "name", "x"),
    (["--feature-gates=InitialCorruptCheck=true"], "initial_corrupt_check", True),
    (["--feature-gates=FastLeaseKeepAlive=true,PriorityRequest=true", "--name=a"], "name", "a"),
    (["--v2-deprecation=write-only-skip-check", "--name=a"], "name", "a"),
    (["--advertise-client-urls=unixs:///run/a"], "advertise_client_urls", ("unixs:///run/a",)),
    (["--feature-gates=AllBeta=true,CompactHashCheck=1"], "compact_hash_check_enabled", True),
    (["--peer-cert-allowed-cn=", "--cipher-suites=TLS_AES_128_GCM_SHA256"], "name", "default"),
    (
        ["--listen-client-http-urls=unix:///run/x,http://127.0.0.1:9"],
        "client_urls",
        ("http://localhost:2379", "http://127.0.0.1:9", "unix:///run/x"),
    ),
    (["--log-outputs=stderr,/var/log/x"], "log_outputs", ("stderr", "/var/log/x")),
    (["--cors=http://a, http://b"], "cors", ("http://a", "http://b")),
]


def test_accepted() -> None:
    for arguments, field, value in ACCEPTED:
        assert getattr(load(arguments, {}), field) == value, arguments


# Invalid values

REJECTED = [
    "--heartbeat-interval=x",
    "--heartbeat-interval=0",
    "--election-timeout=1000 --heartbeat-interval=300",
    "--election-timeout=50001",
    "--quota-backend-bytes=99999999999999999999",
    "--quota-backend-bytes=4GB",
    "--auto-compaction-retention=99999999",
    "--auto-compaction-retention=50% --auto-compaction-mode=space",
    "--auto-compaction-retention=5m --auto-compaction-mode=revision",
    "--auto-compaction-quota-percent=150",
    "--auto-compaction-mode=size",
    "--strict-reconfig-check=yes",
    "--backend-batch-interval=100",
    "--data-dir",
    "n1",
    "--",
    "--nonsense 3",
    "--proxy=on",
    "--feature-gates=Speed=true",
    "--discovery-srv=example.org",
    "--enable-log-rotation",
    "--log-rotation-config-json={",
    '--log-rotation-config-json={"maxsize":"1"}',
    "--auth-token=jwt,x=y",
    "--compact-hash-check-time=0 --compact-hash-check-enabled",
    "--name=a,b",
    "--name=\udcff --data-dir=\udcfe",
    "--initial-cluster-token=\udcff",
    "--listen-client-urls=http://127.0.0.1:1",
    "--listen-peer-urls=http://example.org:1",
    "--listen-peer-urls=",
    "--cert-file=/nowhere/c",
    "--peer-client-cert-auth --peer-auto-tls --listen-peer-urls=https://127.0.0.1:1",
    "--trusted-ca-file=/nowhere/ca --auto-tls --listen-client-urls=https://127.0.0.1:1",
    "--advertise-client-urls=ftp://h:1",
    "--advertise-client-urls=http://127.0.0.1",
    "--advertise-client-urls=http://u@h:1",
    "--advertise-client-urls=http://h:1?q",
    "--initial-advertise-peer-urls=http://h:1/",
    "--initial-advertise-peer-urls=http://::1:2379",
    "--initial-advertise-peer-urls=http://h:65536",
    "--initial-cluster=n1=http://localhost:2380",
    "--initial-cluster=default=http://10.0.0.1:2380",
    "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380",
    "--initial-cluster=x",
    "--initial-cluster=a=http://h:1/p",
    "--initial-cluster=",
]


def test_the_error_names_the_first_flag() -> None:
    for arguments in map(str.split, REJECTED):
        assert arguments[0].partition("=")[0] in "".join(errors(*arguments)), arguments


def test_errors_that_name_something_else() -> None:
    assert "/nowhere/x.toml" in errors("--config-file=/nowhere/x.toml")[0]
    assert "localhost:2379" in errors("--listen-metrics-urls=http://localhost:2379")[0]
    assert "--peer-cert-file" in "".join(errors("--listen-peer-urls=https://127.0.0.1:1"))


# The initial cluster

THREE = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n2=http://10.1.0.2:2380"


def test_initial_cluster_is_ignored_once_there_is_data(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    for cluster in (THREE, "unreadable"):
        arguments = ["--name=n4", f"--data-dir={tmp_path}", f"--initial-cluster={cluster}"]
        assert load(arguments, {}).name == "n4"


# Where a value comes from


def test_flag_beats_environment_beats_file(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text('name = "file"\nmax-txn-ops = 7\nmax-request-bytes = 9\n')
    config = load(
        [f"--config-file={file}", "--name=flag"], {"ETCD_NAME": "env", "ETCD_MAX_TXN_OPS": "8"}
    )
    assert (config.name, config.max_txn_ops, config.max_request_bytes) == ("flag", 8, 9)


def test_file_may_be_named_by_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text('name = "file"\nlisten-metrics-urls = ["http://[::1]:9", "http://[::1]:8"]\n')
    config = load([], {"ETCD_CONFIG_FILE": str(file)})
    assert config.name == "file"
    assert config.listen_metrics_urls == ("http://[::1]:8", "http://[::1]:9")


def test_a_toml_file_from_windows(tmp_path: Path) -> None:
    file = tmp_path / "N1.TOML"
    file.write_bytes(b'\xef\xbb\xbfname = "file"\r\n')
    assert load([f"--config-file={file}"], {}).name == "file"


def test_toml_errors_name_file_and_key(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text("nam = 1\nproxy = true\nname = 1.5\nmax-learners = -1\n[log-level]\n")
    assert [message.split(": ")[:2] for message in errors(f"--config-file={file}")] == [
        [str(file), key] for key in ("nam", "name", "log-level", "max-learners", "proxy")
    ]


def test_values_that_etcd_accepts_get_at_worst_a_warning() -> None:
    config = load(["--bcrypt-cost=32", "--self-signed-cert-validity=999", "--max-txn-ops=0"], {})
    assert (config.bcrypt_cost, config.self_signed_cert_validity, config.max_txn_ops) == (
        10,
        100,
        128,
    )
    assert len(config.notes) == 2


def test_etcds_default_directory_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("default.etcd", "default.esker"):
        (tmp_path / name).mkdir()
        assert load([], {}).data_dir == name


def test_broken_toml(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text("name = \n")
    (message,) = errors(f"--config-file={file}")
    assert message.startswith(f"config-file: {file} ") and "TOML" in message


def test_unknown_variable_only_gets_a_warning() -> None:
    config = load([], {"ETCD_PORT": "tcp://10.0.0.1:2379", "ETCD_NAME": "", "ETCDCTL_API": "3"})
    assert config.name == "default"
    (note,) = config.notes
    assert "ETCD_PORT" in note


# Several errors


def test_all_errors_are_reported_together() -> None:
    found = errors(
        "--feature-gates=x",
        "--max-txn-ops=-1",
        "--heartbeat-interval=300",
        "--initial-cluster=n2=http://h:1",
        "--frobnicate",
        ETCD_METRICS="all",
        ETCD_PROXY="readonly",
    )
    assert [message.split(":")[0] for message in found] == [
        "--feature-gates",
        "--frobnicate",
        "--max-txn-ops",
        "ETCD_METRICS",
        "ETCD_PROXY",
        "--election-timeout",
        "--initial-cluster",
    ]


def test_unparsable_value_causes_only_one_error() -> None:
    (error,) = errors("--election-timeout=soon", "--heartbeat-interval=500")
    assert error.startswith("--election-timeout: 'soon'")


# Derived values

RETENTIONS = [
    ("periodic", "0", 0),
    ("periodic", "1", 3_600_000),
    ("periodic", "1h30m", 5_400_000),
    ("periodic", "1.5s", 1_500),
    ("revision", "1000", 1000),
]


@pytest.mark.parametrize(("mode", "text", "value"), RETENTIONS)
def test_retention(mode: str, text: str, value: int) -> None:
    assert read_retention(mode, text) == value


def test_peer_urls_are_compared_after_resolving_names() -> None:
    arguments = ["--name=n1", "--initial-advertise-peer-urls=http://127.0.0.1:1"]
    load([*arguments, "--initial-cluster=n1=http://localhost:1"], {})
    for other in ("http://localhost:2", "https://localhost:1", "http://127.0.0.2:1"):
        (message,) = errors(*arguments, f"--initial-cluster=n1={other}")
        assert other in message
