"""NodeConfig: a member's settings, one field per etcd flag.

A field has its flag's name, with `_` for `-`. Durations are in milliseconds unless noted otherwise.
`load` fills in the values, `usage` generates the help from this table, and `etcd_flags` lists the
etcd flags that esker ignores.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any

from esker.node.config import values
from esker.node.runtime.logs import Rotation
from esker.protocol.quota_sizes import DEFAULT_QUOTA_BYTES, NO_QUOTA_BYTES

ELECTION_TIMEOUT_MAX_MS = 50_000
REQUEST_BYTES_MAX = 32 << 20
"""Upper bound of --max-request-bytes: half a peer frame, so that every member can receive any
request that another member accepted, whatever its own setting.
"""
LEASE_CHECKPOINT_MS = 300_000
"""How often a lease's remaining TTL is checkpointed, as in etcd. Shorter leases never are."""

FLOOR_MS = 10_000
"""The history that is kept even if its room is needed, unless space mode has a retention."""

ADOPTING = "adopting"
"""The subdirectory of the data directory in which `node.storage.adoption` works."""
DEFAULT_TOKEN = "etcd-cluster"
LOCAL_PEER = ("http://localhost:2380",)
STANDARD_OUTPUT = ("stdout", "/dev/stdout")
"""The values of --audit-log that name no file."""
LOCAL_CLIENT = ("http://localhost:2379",)


def _default_for_zero(default: int) -> Callable[[str], int]:
    """Return an integer parser that maps 0 to the default, as etcd does."""
    return lambda value: values.integer(0)(value) or default


def _bcrypt_cost(value: str) -> int:
    if not 4 <= (cost := values.integer(0)(value)) <= 31:
        raise values.Adjusted(f"{value} is not between 4 and 31", 10)
    return cost


def _words_or_all(value: str) -> tuple[str, ...]:
    """An empty list allows everything, as in etcd."""
    return values.words(value) or ("*",)


def _quota_bytes(value: str) -> int:
    """0 means the default, as in etcd. A negative number disables the quota."""
    number = values.integer(-(2**63))(value)
    if number == 0:
        return DEFAULT_QUOTA_BYTES
    return number if number > 0 else NO_QUOTA_BYTES


def _choice_or_empty(*words: str) -> Callable[[str], str]:
    return lambda value: value and values.choice(*words)(value)


_tls_version = _choice_or_empty("TLS1.2", "TLS1.3")
"""An empty value leaves the version to TLS negotiation."""


def _flag(group: str, read: Callable[[str], Any], default: Any, description: str) -> Any:
    return field(default=default, metadata={"group": group, "read": read, "help": description})


_member = partial(_flag, "Member")
_limit = partial(_flag, "Client limits")
_store = partial(_flag, "Storage")
_cluster = partial(_flag, "Clustering")
_check = partial(_flag, "Corruption checks")
_tls = partial(_flag, "Client TLS")
_peer_tls = partial(_flag, "Peer TLS")
_both_tls = partial(_flag, "Common TLS settings")
_access = partial(_flag, "Authentication and access")
_log = partial(_flag, "Logging and metrics")


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeConfig:
    """A member's settings. `load.load` builds and validates them."""

    name: str = _member(values.name, "default", "name of this member")
    data_dir: str = _member(
        str,
        "",
        "data directory; if empty, <name>.esker, or <name>.etcd if only that exists",
    )
    wal_dir: str = _member(str, "", "WAL directory; inside the data directory if empty")
    config_file: str = _member(
        str, "", "TOML file of flags, or an etcd YAML file, which replaces all flags"
    )
    listen_client_urls: tuple[str, ...] = _member(
        values.client_urls, LOCAL_CLIENT, "URLs to listen on for clients, including unix(s)://"
    )
    listen_client_http_urls: tuple[str, ...] = _member(
        values.client_urls, (), "additional client URLs; every URL serves both gRPC and HTTP"
    )
    listen_peer_urls: tuple[str, ...] = _member(
        values.urls, LOCAL_PEER, "URLs to listen on for peers"
    )
    advertise_client_urls: tuple[str, ...] = _member(
        values.client_urls, LOCAL_CLIENT, "URLs that clients use to reach this member"
    )
    heartbeat_interval: int = _member(
        values.integer(1), 100, "milliseconds between the leader's heartbeats"
    )
    election_timeout: int = _member(
        values.integer(1, ELECTION_TIMEOUT_MAX_MS),
        1000,
        "milliseconds without a heartbeat before a follower starts an election",
    )
    initial_election_tick_advance: bool = _member(
        values.boolean, True, "shorten the first election timeout after startup"
    )

    initial_advertise_peer_urls: tuple[str, ...] = _cluster(
        values.urls, LOCAL_PEER, "URLs that peers use to reach this member"
    )
    initial_cluster: dict[str, tuple[str, ...]] = field(
        default_factory=dict,
        metadata={
            "group": "Clustering",
            "read": values.cluster,
            "help": "the initial members as name=URL,...; only this member if not set",
        },
    )
    initial_cluster_state: str = _cluster(
        values.choice("new", "existing"), "new", "new: bootstrap a cluster; existing: join one"
    )
    initial_cluster_token: str = _cluster(
        values.name, DEFAULT_TOKEN, "distinguishes clusters that have the same peer URLs"
    )
    strict_reconfig_check: bool = _cluster(
        values.boolean, True, "reject membership changes that would lose quorum"
    )
    max_learners: int = _cluster(values.integer(0), 1, "maximum number of learners in the cluster")
    self_repair: bool = _cluster(
        values.boolean, True, "if the data is damaged or lost, get a fresh copy from the peers"
    )
    cluster_spec: str = _cluster(
        str,
        "",
        "a YAML file, or configmap:NAME, with the members that the cluster adds and removes itself",
    )
    force_new_cluster: bool = _cluster(
        values.boolean, False, "recover from quorum loss as a one-member cluster with this data"
    )

    snapshot_count: int = _store(
        _default_for_zero(10_000), 10_000, "entries between snapshots, which truncate the Raft log"
    )
    snapshot_catchup_entries: int = _store(
        values.integer(0), 5_000, "entries kept after a snapshot for lagging followers"
    )
    quota_backend_bytes: int = _store(
        _quota_bytes,
        DEFAULT_QUOTA_BYTES,
        "bytes in use above which writes are rejected, unless overridden with `eskerctl quota`;"
        " 0: the default, -1: no quota",
    )
    backend_batch_interval: int = _store(
        values.duration_ms, 1000, "maximum time before changes are committed to the database"
    )
    backend_batch_limit: int = _store(
        _default_for_zero(10_000), 10_000, "number of changes that triggers an earlier commit"
    )
    auto_compaction_mode: str = _store(
        _choice_or_empty("periodic", "revision", "space", "live"),
        "",
        "periodic, revision, space (keep the history that fits in the quota) or live (keep it in"
        " proportion to the live data); space if the first two have no retention",
    )
    auto_compaction_retention: str = _store(
        str,
        "",
        "history to keep: hours, a duration, or a number of revisions; 0: all. The periodic and"
        " revision modes keep less if the quota needs the room",
    )
    auto_compaction_quota_percent: int = _store(
        values.integer(10, 70),
        50,
        "in space mode, the percentage of the quota beside the live data that history may take"
        " once it is older than the undo window (10 to 70)",
    )
    auto_compaction_undo_window: int = _store(
        values.duration_ms,
        3_600_000,
        "in space mode, history younger than this is compacted only when its room is needed",
    )
    compaction_batch_limit: int = _store(
        _default_for_zero(1_000), 1_000, "revisions deleted per compaction batch"
    )
    compaction_sleep_interval: int = _store(
        values.duration_ms, 10, "pause between compaction batches"
    )

    max_txn_ops: int = _limit(values.capped(2**31, 128), 128, "maximum operations in a transaction")
    max_request_bytes: int = _limit(
        values.capped(REQUEST_BYTES_MAX, 1_572_864), 1_572_864, "maximum request size in bytes"
    )
    client_memory_bytes: int = _limit(
        values.integer(8 << 20),
        512 << 20,
        "memory budget in bytes for all client connections, requests, responses and watchers",
    )
    max_concurrent_streams: int = _limit(
        values.capped(2**32 - 1, 2**32 - 1),
        2**32 - 1,
        "maximum concurrent streams per gRPC connection",
    )
    grpc_keepalive_interval: int = _limit(
        values.duration_ms, 7_200_000, "idle time before a gRPC client is pinged"
    )
    grpc_keepalive_timeout: int = _limit(
        values.duration_ms, 20_000, "time to wait for the ping's response before disconnecting"
    )
    watch_progress_notify_interval: int = _limit(
        values.duration_ms, 600_000, "interval between progress notifications on idle watches"
    )
    experimental_enable_lease_checkpoint: bool = _limit(
        values.boolean, True, "checkpoint the remaining TTL of long leases every 5 minutes"
    )
    experimental_enable_lease_checkpoint_persist: bool = _limit(
        values.boolean, True, "checkpoints are always persisted, so false disables them"
    )

    cert_file: str = _tls(str, "", "server certificate for client connections")
    key_file: str = _tls(str, "", "private key for --cert-file")
    auto_tls: bool = _tls(
        values.boolean, False, "generate a self-signed certificate if none is set"
    )
    client_cert_auth: bool = _tls(values.boolean, False, "require client certificates")
    trusted_ca_file: str = _tls(str, "", "CA bundle for verifying client certificates")
    client_crl_file: str = _tls(str, "", "revocation list (CRL) for client certificates")
    client_cert_allowed_cn: tuple[str, ...] = _tls(
        values.words, (), "accept only client certificates with one of these common names"
    )
    client_cert_allowed_hostname: tuple[str, ...] = _tls(
        values.words, (), "accept only client certificates that are valid for one of these hosts"
    )

    peer_cert_file: str = _peer_tls(str, "", "certificate for peer connections")
    peer_key_file: str = _peer_tls(str, "", "private key for --peer-cert-file")
    peer_client_cert_file: str = _peer_tls(
        str, "", "separate certificate for outgoing peer connections"
    )
    peer_client_key_file: str = _peer_tls(str, "", "private key for --peer-client-cert-file")
    peer_auto_tls: bool = _peer_tls(
        values.boolean,
        False,
        "generate a self-signed certificate if none is set; peers are not verified",
    )
    peer_client_cert_auth: bool = _peer_tls(values.boolean, False, "require peer certificates")
    peer_trusted_ca_file: str = _peer_tls(str, "", "CA bundle for verifying peer certificates")
    peer_crl_file: str = _peer_tls(str, "", "revocation list (CRL) for peer certificates")
    peer_cert_allowed_cn: tuple[str, ...] = _peer_tls(
        values.words, (), "accept only peer certificates with one of these common names"
    )
    peer_cert_allowed_hostname: tuple[str, ...] = _peer_tls(
        values.words, (), "accept only peer certificates that are valid for one of these hosts"
    )
    peer_skip_client_san_verification: bool = _peer_tls(
        values.boolean, False, "accept a peer from an address that its certificate is not for"
    )
    set_member_localaddr: bool = _peer_tls(
        values.boolean,
        False,
        "connect to https peers from the first advertised peer address that is not loopback",
    )

    secret_file: str = _both_tls(
        str,
        "",
        "file with a secret that all members and clients share, instead of certificates; or set"
        " ESKER_SECRET to it",
    )
    self_signed_cert_validity: int = _both_tls(
        values.capped(100, 1),
        1,
        "validity in years of the certificates that --*auto-tls generates",
    )
    cipher_suites: tuple[str, ...] = _both_tls(
        values.words, (), "allowed TLS 1.2 cipher suites; secure defaults if empty"
    )
    tls_min_version: str = _both_tls(_tls_version, "TLS1.2", "minimum version: TLS1.2 or TLS1.3")
    tls_max_version: str = _both_tls(
        _tls_version, "", "maximum version: TLS1.2 or TLS1.3; no limit if empty"
    )

    auth_token: str = _access(
        str, "simple", "token type: simple, or jwt,sign-method=,pub-key=,priv-key=,ttl="
    )
    auth_token_ttl: int = _access(
        _default_for_zero(300), 300, "seconds until an unused simple token expires"
    )
    bcrypt_cost: int = _access(_bcrypt_cost, 10, "bcrypt cost for password hashes")
    cors: tuple[str, ...] = _access(
        values.words, (), "origins of other web pages that may call this member; *: all"
    )
    host_whitelist: tuple[str, ...] = _access(
        _words_or_all, ("*",), "host names accepted in requests without TLS; *: all"
    )

    initial_corrupt_check: bool = _check(
        values.boolean, False, "compare data hashes with peers before serving clients"
    )
    corrupt_check_time: int = _check(
        values.duration_ms,
        3_600_000,
        "interval between comparisons of all members' data; 0: disabled",
    )
    scrub_interval: int = _check(
        values.duration_ms,
        12 * 3_600_000,
        "time over which a member verifies all its rows; 0: disabled",
    )
    compact_hash_check_enabled: bool = _check(
        values.boolean, False, "hash the data at each compaction and compare the hashes"
    )
    compact_hash_check_time: int = _check(
        values.duration_ms, 60_000, "interval between comparisons of compaction hashes"
    )

    log_level: str = _log(
        values.choice("debug", "info", "warn", "error", "panic", "fatal"),
        "info",
        "debug, info, warn, error, panic or fatal",
    )
    warning_apply_duration: int = _log(
        values.duration_ms, 100, "log a request that takes longer than this to execute"
    )
    warning_unary_request_duration: int = _log(
        lambda value: values.duration_ms(value) or 300,  # 0 means the default, as in etcd.
        300,
        "log a request that takes longer than this from arrival to response",
    )
    log_format: str = _log(
        values.choice("console", "json"), "console", "console (key=value pairs) or json (like etcd)"
    )
    log_outputs: tuple[str, ...] = _log(
        values.words, ("default",), "stderr (the default), stdout, or file paths"
    )
    audit_log: str = _log(
        str,
        "",
        "file, or stdout, for JSON lines about changes, administrative calls and logins",
    )
    enable_log_rotation: bool = _log(
        values.boolean, False, "rotate the log file when it reaches its maximum size"
    )
    log_rotation_config_json: Rotation = _log(  # noqa: RUF009 - Rotation is immutable
        values.read_rotation,
        Rotation(),
        "maximum file size in megabytes, backup age in days and number of backups (0: keep all),"
        " and whether backups are named in local time and gzipped",
    )
    listen_metrics_urls: tuple[str, ...] = _log(
        values.client_urls, (), "additional URLs that serve only /metrics and the health endpoints"
    )
    metrics: str = _log(
        values.choice("basic", "extensive"),
        "basic",
        "level of detail of /metrics: basic or extensive",
    )

    has_initial_cluster: bool = False
    """Whether --initial-cluster was given, rather than derived from the name."""
    is_embedded: bool = False
    """Whether `esker.serve` runs this member. It then needs no peer port, announces its progress,
    and exits instead of waiting if the directory is another cluster's.
    """
    secrets: tuple[str, ...] = field(default=(), repr=False)
    """With any, all client and peer ports require mutual TLS (`esker.protocol.secret`)."""
    notes: tuple[str, ...] = ()
    """Warnings for the operator, logged once logging is configured."""

    @property
    def client_urls(self) -> tuple[str, ...]:
        return self.listen_client_urls + self.listen_client_http_urls

    @property
    def own_peer_urls(self) -> tuple[str, ...]:
        """Where peers reach this member: the advertised URLs, or by default its listed ones."""
        advertised = self.initial_advertise_peer_urls
        listed = self.initial_cluster.get(self.name, advertised)
        return listed if advertised == LOCAL_PEER else advertised

    @property
    def compaction(self) -> tuple[str, int]:
        """The auto-compaction mode and retention: milliseconds, or revisions in revision mode. A
        retention of 0 disables auto-compaction.

        Without a retention, the mode is space. With one, it defaults to periodic, as in etcd.
        """
        mode, retention = self.auto_compaction_mode, self.auto_compaction_retention
        if retention:
            return mode or "periodic", read_retention(mode or "periodic", retention)
        return "space", FLOOR_MS

    @property
    def stays_small(self) -> bool:
        """Whether the history and the log follow the live data, rather than the quota."""
        return self.auto_compaction_mode == "live"

    @property
    def auto_compacts(self) -> bool:
        return self.compaction[1] > 0

    @property
    def history_floor_ms(self) -> int:
        """The age below which history is kept even if its room is needed."""
        mode, retention = self.compaction
        return retention if mode == "space" else FLOOR_MS

    @property
    def lease_checkpoint_ms(self) -> int:
        """The lease checkpoint interval, or 0 if checkpoints are disabled."""
        enabled = (
            self.experimental_enable_lease_checkpoint
            and self.experimental_enable_lease_checkpoint_persist
        )
        return LEASE_CHECKPOINT_MS if enabled else 0

    @property
    def request_timeout(self) -> float:
        """The request timeout in seconds: 5 for the disk, plus two elections."""
        return 5.0 + 2 * self.election_timeout / 1e3

    @property
    def has_data(self) -> bool:
        """Whether this member has run before, in which case the --initial-* flags are ignored."""
        return any(
            os.path.isdir(os.path.join(self.data_dir, name)) for name in ("member", ADOPTING)
        )


def read_retention(mode: str, value: str) -> int:
    """Parse a retention as etcd does: a bare number is revisions in revision mode, else hours."""
    if value.isdecimal() and value.isascii():
        return values.integer(0)(value) if mode == "revision" else values.duration_ms(f"{value}h")
    if mode == "revision":
        raise ValueError(f"{value!r} is not a number of revisions")
    return values.duration_ms(value)


READERS: dict[str, Callable[[str], object]] = {
    item.name.replace("_", "-"): item.metadata["read"]
    for item in fields(NodeConfig)
    if item.metadata
}
"""The parser for each flag."""
