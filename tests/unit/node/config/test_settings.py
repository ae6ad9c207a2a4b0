"""Flags: sources, precedence, invalid values and error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NO_QUOTA_BYTES, NodeConfig, read_retention


def errors(*arguments: str, **environment: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        load(arguments, environment)
    return caught.value.errors


# Defaults: the same as in etcd 3.6, except for the data directory

DEFAULTS = {
    "name": "default",
    "data_dir": "default.esker",
    "listen_client_urls": ("http://localhost:2379",),
    "advertise_client_urls": ("http://localhost:2379",),
    "listen_peer_urls": ("http://localhost:2380",),
    "initial_advertise_peer_urls": ("http://localhost:2380",),
    "initial_cluster": {"default": ("http://localhost:2380",)},
    "initial_cluster_state": "new",
    "initial_cluster_token": "etcd-cluster",
    "snapshot_count": 10_000,
    "snapshot_catchup_entries": 5_000,
    "heartbeat_interval": 100,
    "election_timeout": 1000,
    "quota_backend_bytes": 2 << 30,
    "auto_compaction_mode": "",
    "auto_compaction_retention": "",
    "max_txn_ops": 128,
    "max_request_bytes": 1_572_864,
    "strict_reconfig_check": True,
    "auth_token": "simple",
    "auth_token_ttl": 300,
    "bcrypt_cost": 10,
    "host_whitelist": ("*",),
    "listen_metrics_urls": (),
    "metrics": "basic",
    "log_level": "info",
    "log_outputs": ("default",),
    "watch_progress_notify_interval": 600_000,
    "compaction_batch_limit": 1_000,
}


@pytest.mark.parametrize("name", DEFAULTS)
def test_default(name: str) -> None:
    assert getattr(load([], {}), name) == DEFAULTS[name]


# Accepted spellings

ACCEPTED = [
    (["--name=n1"], "name", "n1"),
    (["--name", "n1"], "name", "n1"),
    (["-name", "n1"], "name", "n1"),
    (["-name=n1"], "name", "n1"),
    (["--name=a", "--name=b"], "name", "b"),
    (["--name=n1"], "data_dir", "n1.esker"),
    (["--name=n1"], "initial_cluster", {"n1": ("http://localhost:2380",)}),
    (["--data-dir", "-odd"], "data_dir", "-odd"),
    (["--force-new-cluster"], "force_new_cluster", True),
    (["--strict-reconfig-check=false"], "strict_reconfig_check", False),
    (["--strict-reconfig-check", "false"], "strict_reconfig_check", False),
    (["--strict-reconfig-check=F", "--name=x"], "strict_reconfig_check", False),
    (["--strict-reconfig-check", "--name=x"], "strict_reconfig_check", True),
    (["--quota-backend-bytes=0"], "quota_backend_bytes", 2 << 30),
    (["--quota-backend-bytes=16777216"], "quota_backend_bytes", 16_777_216),
    (["--quota-backend-bytes=-1"], "quota_backend_bytes", NO_QUOTA_BYTES),
    (["--heartbeat-interval=20", "--election-timeout=200"], "election_timeout", 200),
    (["--backend-batch-interval=50ms"], "backend_batch_interval", 50),
    (
        ["--experimental-watch-progress-notify-interval=1m"],
        "watch_progress_notify_interval",
        60_000,
    ),
    (["--watch-progress-notify-interval=1s"], "watch_progress_notify_interval", 1_000),
    (["--experimental-compaction-batch-limit=7"], "compaction_batch_limit", 7),
    (["--experimental-enable-lease-checkpoint"], "lease_checkpoint_ms", 300_000),
    (["--experimental-enable-lease-checkpoint=false"], "lease_checkpoint_ms", 0),
    (["--experimental-enable-lease-checkpoint-persist=false"], "lease_checkpoint_ms", 0),
    (["--experimental-compaction-sleep-interval=2ms"], "compaction_sleep_interval", 2),
    (["--experimental-initial-corrupt-check"], "initial_corrupt_check", True),
    (["--experimental-corrupt-check-time=1h"], "corrupt_check_time", 3_600_000),
    (["--corrupt-check-time=2m"], "corrupt_check_time", 120_000),
    (["--experimental-compact-hash-check-enabled"], "compact_hash_check_enabled", True),
    (["--experimental-compact-hash-check-time=5s"], "compact_hash_check_time", 5_000),
    (["--initial-election-tick-advance=false"], "initial_election_tick_advance", False),
    (["--debug"], "log_level", "debug"),
    (
        ["--advertise-client-urls=https://[10.0.0.5]:1,http://[::1]:2"],
        "advertise_client_urls",
        ("http://[::1]:2", "https://10.0.0.5:1"),
    ),
    (["--debug=false"], "log_level", "info"),
    (["--log-output=stdout"], "log_outputs", ("stdout",)),
    (["--backend-batch-interval="], "backend_batch_interval", 100),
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
    (
        ["--listen-metrics-urls=http://127.0.0.1:9,http://127.0.0.1:8"],
        "listen_metrics_urls",
        ("http://127.0.0.1:8", "http://127.0.0.1:9"),
    ),
]


@pytest.mark.parametrize(("arguments", "field", "value"), ACCEPTED)
def test_accepted(arguments: list[str], field: str, value: object) -> None:
    assert getattr(load(arguments, {}), field) == value


def test_tiny_quota_gets_a_warning() -> None:
    assert load(["--quota-backend-bytes=4"], {}).notes == (
        "--quota-backend-bytes: 4 is a very small quota; the unit is bytes",
    )


# Invalid values

REJECTED = [
    (["--heartbeat-interval=x"], "--heartbeat-interval: 'x' is not an integer"),
    (["--heartbeat-interval=0"], "--heartbeat-interval: 0 is out of range: it must be at least 1"),
    (
        ["--heartbeat-interval=300"],
        "--election-timeout: 1000 ms must be at least five times --heartbeat-interval (300 ms)",
    ),
    (
        ["--election-timeout=50001"],
        "--election-timeout: 50001 is out of range: it must be between 1 and 50000",
    ),
    (
        ["--quota-backend-bytes=99999999999999999999"],
        "--quota-backend-bytes: 99999999999999999999 is out of range: it must be at most"
        " 9223372036854775807",
    ),
    (["--quota-backend-bytes=4GB"], "--quota-backend-bytes: '4GB' is not an integer"),
    (
        ["--auto-compaction-retention=99999999h"],
        "--auto-compaction-retention: '99999999h' is longer than 292 years",
    ),
    (
        ["--auto-compaction-retention=99999999"],
        "--auto-compaction-retention: '99999999h' is longer than 292 years",
    ),
    (
        ["--auto-compaction-mode=space", "--auto-compaction-retention=50%"],
        "--auto-compaction-retention: '50%' is not a duration such as 100ms, 10m or 1h30m",
    ),
    (
        ["--auto-compaction-quota-percent=150"],
        "--auto-compaction-quota-percent: 150 is out of range: it must be between 10 and 70",
    ),
    (
        ["--auto-compaction-quota-percent=0.5"],
        "--auto-compaction-quota-percent: '0.5' is not an integer",
    ),
    (
        ["--auto-compaction-mode=size"],
        "--auto-compaction-mode: 'size' is not one of periodic, revision, space",
    ),
    (["--max-txn-ops=1.5"], "--max-txn-ops: '1.5' is not an integer"),
    (
        ["--election-timeout=50001"],
        "--election-timeout: 50001 is out of range: it must be between 1 and 50000",
    ),
    (["--strict-reconfig-check=yes"], "--strict-reconfig-check: 'yes' is neither true nor false"),
    (
        ["--initial-cluster-state=old"],
        "--initial-cluster-state: 'old' is not one of new, existing",
    ),
    (["--metrics=all"], "--metrics: 'all' is not one of basic, extensive"),
    (
        ["--backend-batch-interval=100"],
        "--backend-batch-interval: '100' is not a duration such as 100ms, 10m or 1h30m",
    ),
    (["--data-dir"], "--data-dir: needs a value"),
    (["n1"], "'n1' is not a flag"),
    (["--"], "'--' is not a flag"),
    (["--nonsense", "3"], "--nonsense: unknown flag --nonsense"),
    (["--proxy=on"], "--proxy: 'on' is not supported: esker has no proxy mode"),
    (["--feature-gates=Speed=true"], "--feature-gates: unknown feature gate 'Speed'"),
    (
        ["--discovery-srv=example.org"],
        "--discovery-srv: 'example.org' is not supported: esker has no discovery; list the"
        " members in --initial-cluster",
    ),
    (
        ["--enable-log-rotation"],
        "--enable-log-rotation: needs exactly one file in --log-outputs",
    ),
    (
        ["--log-rotation-config-json={"],
        "--log-rotation-config-json: '{' is not valid JSON: Expecting property name enclosed in"
        " double quotes: line 1 column 2 (char 1)",
    ),
    (
        ['--log-rotation-config-json={"maxsize": "1"}'],
        "--log-rotation-config-json: invalid setting 'maxsize'; expected maxsize, maxage,"
        " maxbackups, localtime, compress",
    ),
    (
        ["--auth-token=jwt,x=y"],
        "--auth-token: 'x=y' is not one of sign-method=, pub-key=, priv-key=, ttl=",
    ),
    (
        ["--compact-hash-check-enabled", "--compact-hash-check-time=0"],
        "--compact-hash-check-time: must be greater than 0",
    ),
    (
        ["--config-file=/nowhere/x.toml"],
        "config-file: cannot read /nowhere/x.toml: No such file or directory",
    ),
    (["--name=a,b"], "--name: 'a,b' must not be empty or contain '=' or ','"),
    (["--name=\udcff", "--data-dir=\udcfe"], "--name: '\\udcff' is not UTF-8"),
    (["--initial-cluster-token=\udcff"], "--initial-cluster-token: '\\udcff' is not UTF-8"),
    (
        ["--listen-client-urls=http://127.0.0.1:1"],
        "--advertise-client-urls is required when --listen-client-urls is set",
    ),
    (
        ["--listen-peer-urls=http://example.org:1"],
        "--listen-peer-urls: http://example.org:1 must have an IP address or localhost as its host",
    ),
    (
        ["--listen-metrics-urls=http://localhost:2379"],
        "http://localhost:2379 appears twice among the listen URLs",
    ),
    (["--listen-peer-urls="], "--listen-peer-urls: needs at least one URL"),
    (
        ["--auto-compaction-retention=5x"],
        "--auto-compaction-retention: '5x' is not a duration such as 100ms, 10m or 1h30m",
    ),
    (
        ["--auto-compaction-mode=revision", "--auto-compaction-retention=5m"],
        "--auto-compaction-retention: '5m' is not a number of revisions",
    ),
    (
        ["--cert-file=/nowhere/c"],
        "--cert-file and --key-file must be given together",
    ),
    (
        ["--peer-client-cert-auth", "--peer-auto-tls", "--listen-peer-urls=https://127.0.0.1:1"],
        "--peer-client-cert-auth: needs --peer-trusted-ca-file",
    ),
    (
        ["--listen-peer-urls=https://127.0.0.1:1"],
        "--peer-cert-file and --peer-key-file are required to listen on https (or --peer-auto-tls)",
    ),
    (
        ["--trusted-ca-file=/nowhere/ca", "--auto-tls", "--listen-client-urls=https://127.0.0.1:1"],
        "--trusted-ca-file: no such file: /nowhere/ca",
    ),
]


@pytest.mark.parametrize(("arguments", "message"), REJECTED)
def test_rejected(arguments: list[str], message: str) -> None:
    assert message in errors(*arguments)


URLS = [
    ("127.0.0.1:1", "URL '127.0.0.1:1' must begin with http:// or https://"),
    ("ftp://h:1", "URL 'ftp://h:1' must begin with http:// or https://"),
    ("http://127.0.0.1", "URL 'http://127.0.0.1' does not have the form scheme://host:port"),
    ("http://:80", "URL 'http://:80' does not have the form scheme://host:port"),
    ("http://u@h:1", "URL 'http://u@h:1' does not have the form scheme://host:port"),
    ("http://h:1/", "URL 'http://h:1/' must not contain a path"),
    ("http://h:1?q", "URL 'http://h:1?q' must not contain a path"),
    (
        "http://::1:2379",
        "'http://::1:2379' is not a URL: put an IPv6 address in brackets, as in http://[::1]:2379",
    ),
    ("http://h:65536", "'http://h:65536' is not a URL: Port out of range 0-65535"),
]


@pytest.mark.parametrize(("url", "message"), URLS)
@pytest.mark.parametrize("flag", ["advertise-client-urls", "initial-advertise-peer-urls"])
def test_rejected_url(flag: str, url: str, message: str) -> None:
    assert errors(f"--{flag}={url}") == [f"--{flag}: {message}"]


# The initial cluster

THREE = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n2=http://10.1.0.2:2380"


def test_initial_cluster_is_read() -> None:
    config = load(
        [
            "--name=n2",
            f"--initial-cluster={THREE}",
            "--initial-advertise-peer-urls=http://10.1.0.2:2380,http://10.0.0.2:2380",
        ],
        {},
    )
    assert config.initial_cluster == {
        "n1": ("http://10.0.0.1:2380",),
        "n2": ("http://10.0.0.2:2380", "http://10.1.0.2:2380"),
    }


CLUSTERS = [
    (
        ["--name=n4", f"--initial-cluster={THREE}"],
        "--initial-cluster: does not include this member 'n4'; it lists n1, n2",
    ),
    (
        ["--name=n1", f"--initial-cluster={THREE}"],
        "--initial-cluster: lists n1 at http://10.0.0.1:2380, but --initial-advertise-peer-urls is"
        " http://localhost:2380",
    ),
    (
        ["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"],
        "--initial-cluster: http://localhost:2380 is given twice (default, b)",
    ),
    (["--initial-cluster=x"], "--initial-cluster: 'x' does not have the form name=url"),
    (
        ["--initial-cluster=a=http://h:1/p"],
        "--initial-cluster: URL 'http://h:1/p' must not contain a path",
    ),
    (
        ["--initial-cluster="],
        "--initial-cluster: does not include this member 'default'; it lists no members",
    ),
]


@pytest.mark.parametrize(("arguments", "message"), CLUSTERS)
def test_initial_cluster_rejected(arguments: list[str], message: str) -> None:
    assert errors(*arguments) == [message]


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
    assert errors(f"--config-file={file}") == [
        f"{file}: nam: unknown flag --nam",
        f"{file}: name: expected a string, an integer, a boolean or a list of strings",
        f"{file}: log-level: expected a string, an integer, a boolean or a list of strings",
        f"{file}: max-learners: -1 is out of range: it must be at least 0",
        f"{file}: proxy: 'true' is not supported: esker has no proxy mode",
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
    assert message.startswith(f"config-file: {file} is not valid TOML: ")


def test_unknown_variable_only_gets_a_warning() -> None:
    config = load([], {"ETCD_PORT": "tcp://10.0.0.1:2379", "ETCD_NAME": "", "ETCDCTL_API": "3"})
    assert config.name == "default"
    assert config.notes == ("ignoring unknown environment variable ETCD_PORT",)


def test_environment_error_names_the_variable() -> None:
    assert errors(ETCD_MAX_TXN_OPS="many") == ["ETCD_MAX_TXN_OPS: 'many' is not an integer"]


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
    assert errors("--election-timeout=soon", "--heartbeat-interval=500") == [
        "--election-timeout: 'soon' is not an integer"
    ]


# Derived values

RETENTIONS = [
    ("periodic", "0", 0),
    ("periodic", "1", 3_600_000),
    ("periodic", "10m", 600_000),
    ("periodic", "1h30m", 5_400_000),
    ("periodic", "1.5s", 1_500),
    ("revision", "0", 0),
    ("revision", "1000", 1000),
]


@pytest.mark.parametrize(("mode", "text", "value"), RETENTIONS)
def test_retention(mode: str, text: str, value: int) -> None:
    assert read_retention(mode, text) == value


def test_request_timeout_leaves_time_for_two_elections() -> None:
    assert NodeConfig(election_timeout=500).request_timeout == 6.0


def test_peer_urls_are_compared_after_resolving_names() -> None:
    arguments = ["--name=n1", "--initial-advertise-peer-urls=http://127.0.0.1:1"]
    load([*arguments, "--initial-cluster=n1=http://localhost:1"], {})
    for other in ("http://localhost:2", "https://localhost:1", "http://127.0.0.2:1"):
        (message,) = errors(*arguments, f"--initial-cluster=n1={other}")
        assert other in message
