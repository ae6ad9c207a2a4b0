"""NodeConfig: the settings of one member, with the names of etcd's flags.

The name of a field is that of the flag with `_` for `-`. Intervals are whole milliseconds unless
the field says otherwise. `node.config.load` reads the values, `node.config.usage` prints this
table, and `node.config.etcd_flags` has the flags of etcd that are no settings of esker.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any

from esker.node.config import values as flags
from esker.node.runtime.log_rotation import Rotation

DEFAULT_QUOTA_BYTES = 2 << 30
NO_QUOTA_BYTES = (1 << 63) - 1
ELECTION_TIMEOUT_MAX_MS = 50_000
REQUEST_BYTES_MAX = 32 << 20
"""The largest value of --max-request-bytes: half the size of a frame between members. So every
member can receive each request that another one has accepted, whatever its own flag says.
"""
LEASE_CHECKPOINT_MS = 300_000
"""How often the rest of a long lease is written to the log, as in etcd. Shorter leases are not
worth an entry.
"""

LIMIT_PERCENT = 50
"""The default of the limit above which history is compacted, in percent of the quota."""
URGENT_SHARE = 0.7
"""Above this share, only the history of the last seconds stays, unless a floor is set."""
FLOOR_MS = 300_000

LOCAL_PEER = ("http://localhost:2380",)
LOCAL_CLIENT = ("http://localhost:2379",)


def _default_for_zero(default: int) -> Callable[[str], int]:
    """Return a reader of whole numbers for which 0 means the default, as in etcd."""
    return lambda value: flags.integer(0)(value) or default


def _words_or_all(value: str) -> tuple[str, ...]:
    """An empty list allows all, as in etcd."""
    return flags.words(value) or ("*",)


def _quota_bytes(value: str) -> int:
    """0 means the default, as in etcd, and a negative number means that there is no limit."""
    number = flags.integer(-(2**63))(value)
    if number == 0:
        return DEFAULT_QUOTA_BYTES
    return number if number > 0 else NO_QUOTA_BYTES


def _compaction_mode(value: str) -> str:
    return flags.choice("periodic", "revision", "space")(value) if value else ""


def _tls_version(value: str) -> str:
    """With an empty value the client and the member agree on a version."""
    return flags.choice("TLS1.2", "TLS1.3")(value) if value else ""


def _flag(group: str, read: Callable[[str], Any], default: Any, description: str) -> Any:
    return field(default=default, metadata={"group": group, "read": read, "help": description})


_member = partial(_flag, "Member")
_limit = partial(_flag, "Limits for clients")
_store = partial(_flag, "Log and database")
_cluster = partial(_flag, "Cluster")
_check = partial(_flag, "Checks for corruption")
_tls = partial(_flag, "TLS for clients")
_peer_tls = partial(_flag, "TLS between members")
_both_tls = partial(_flag, "TLS in general")
_access = partial(_flag, "Access")
_log = partial(_flag, "Logs and metrics")


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeConfig:
    """The settings of one member. `node.config.load.load` reads and checks them."""

    name: str = _member(flags.name, "default", "name of this member")
    data_dir: str = _member(flags.text, "", "directory of the data; <name>.esker if empty")
    wal_dir: str = _member(flags.text, "", "directory of the log; the data directory if empty")
    config_file: str = _member(
        flags.text, "", "TOML file of flags, or etcd's YAML file, which replaces all flags"
    )
    listen_client_urls: tuple[str, ...] = _member(
        flags.client_urls, LOCAL_CLIENT, "URLs to serve clients on, also unix:// and unixs://"
    )
    listen_client_http_urls: tuple[str, ...] = _member(
        flags.client_urls, (), "more such URLs; each URL serves both gRPC and HTTP"
    )
    listen_peer_urls: tuple[str, ...] = _member(flags.urls, LOCAL_PEER, "URLs to serve members on")
    advertise_client_urls: tuple[str, ...] = _member(
        flags.client_urls, LOCAL_CLIENT, "URLs at which clients reach this member"
    )
    heartbeat_interval: int = _member(
        flags.integer(1), 100, "milliseconds between two heartbeats of a leader"
    )
    election_timeout: int = _member(
        flags.integer(1, ELECTION_TIMEOUT_MAX_MS),
        1000,
        "milliseconds without a leader until an election",
    )
    initial_election_tick_advance: bool = _member(
        flags.boolean, True, "do not wait a whole election timeout for a leader at the start"
    )

    initial_advertise_peer_urls: tuple[str, ...] = _cluster(
        flags.urls, LOCAL_PEER, "URLs at which members reach this one"
    )
    initial_cluster: dict[str, tuple[str, ...]] = field(
        default_factory=dict,
        metadata={
            "group": "Cluster",
            "read": flags.cluster,
            "help": "name=URL,... of all first members; this member alone if not given",
        },
    )
    initial_cluster_state: str = _cluster(
        flags.choice("new", "existing"), "new", "whether the cluster is founded or joined"
    )
    initial_cluster_token: str = _cluster(
        flags.name, "etcd-cluster", "text that tells clusters with equal addresses apart"
    )
    strict_reconfig_check: bool = _cluster(
        flags.boolean, True, "refuse membership changes that would lose the quorum"
    )
    max_learners: int = _cluster(flags.integer(0), 1, "number of learners in the cluster")
    force_new_cluster: bool = _cluster(
        flags.boolean, False, "go on alone with the data of a cluster whose majority is lost"
    )

    snapshot_count: int = _store(
        _default_for_zero(10_000), 10_000, "entries between two cuts of the log"
    )
    snapshot_catchup_entries: int = _store(
        flags.integer(0), 5_000, "entries kept behind a cut for slow followers"
    )
    quota_backend_bytes: int = _store(
        _quota_bytes,
        DEFAULT_QUOTA_BYTES,
        "bytes of data above which writes are refused, unless `eskerctl quota` has set another"
        " number; 0: the default, -1: no quota",
    )
    backend_batch_interval: int = _store(
        flags.duration_ms,
        100,
        "duration after which changes are written to the database",
    )
    backend_batch_limit: int = _store(
        _default_for_zero(10_000), 10_000, "number of changes that are written sooner"
    )
    auto_compaction_mode: str = _store(
        _compaction_mode,
        "",
        "periodic, revision or space; without both flags: space, which keeps the history that fits"
        " into the quota",
    )
    auto_compaction_retention: str = _store(
        flags.text, "", "history to keep: hours, a duration, or a number of revisions; 0: all"
    )
    auto_compaction_quota_percent: int = _store(
        flags.integer(10, round(100 * URGENT_SHARE)),
        LIMIT_PERCENT,
        "in the mode space: percent of the quota above which history is compacted, 10 to 70",
    )
    compaction_batch_limit: int = _store(flags.integer(1), 1_000, "rows deleted at a time")
    compaction_sleep_interval: int = _store(
        flags.duration_ms, 10, "duration between two such batches"
    )

    max_txn_ops: int = _limit(flags.integer(1), 128, "operations in a transaction")
    max_request_bytes: int = _limit(
        flags.integer(1, REQUEST_BYTES_MAX), 1_572_864, "bytes of a request"
    )
    max_concurrent_streams: int = _limit(
        flags.integer(1), 2**32 - 1, "open calls of one gRPC connection"
    )
    grpc_keepalive_interval: int = _limit(
        flags.duration_ms, 7_200_000, "duration after which a silent gRPC client is pinged"
    )
    grpc_keepalive_timeout: int = _limit(
        flags.duration_ms, 20_000, "duration after which such a client must have answered"
    )
    watch_progress_notify_interval: int = _limit(
        flags.duration_ms, 600_000, "duration after which an idle watch is told the revision"
    )
    experimental_enable_lease_checkpoint: bool = _limit(
        flags.boolean, True, "log what is left of a lease above 5 minutes, every 5 minutes"
    )
    experimental_enable_lease_checkpoint_persist: bool = _limit(
        flags.boolean, True, "false: as without such checkpoints, because the log always persists"
    )

    cert_file: str = _tls(flags.text, "", "certificate shown to clients")
    key_file: str = _tls(flags.text, "", "its key")
    auto_tls: bool = _tls(flags.boolean, False, "make a certificate if none is given")
    client_cert_auth: bool = _tls(flags.boolean, False, "ask clients for a certificate")
    trusted_ca_file: str = _tls(flags.text, "", "authority that signs clients' certificates")
    client_crl_file: str = _tls(flags.text, "", "list of clients' certificates that were revoked")
    client_cert_allowed_cn: tuple[str, ...] = _tls(
        flags.words, (), "common names, one of which clients' certificates must have"
    )
    client_cert_allowed_hostname: tuple[str, ...] = _tls(
        flags.words, (), "hosts, for one of which clients' certificates must be"
    )

    peer_cert_file: str = _peer_tls(flags.text, "", "certificate shown to members")
    peer_key_file: str = _peer_tls(flags.text, "", "its key")
    peer_client_cert_file: str = _peer_tls(
        flags.text, "", "another certificate for connections that this member opens"
    )
    peer_client_key_file: str = _peer_tls(flags.text, "", "its key")
    peer_auto_tls: bool = _peer_tls(
        flags.boolean, False, "make a certificate if none is given; other members are not verified"
    )
    peer_client_cert_auth: bool = _peer_tls(flags.boolean, False, "ask members for a certificate")
    peer_trusted_ca_file: str = _peer_tls(
        flags.text, "", "authority that signs members' certificates"
    )
    peer_crl_file: str = _peer_tls(
        flags.text, "", "list of members' certificates that were revoked"
    )
    peer_cert_allowed_cn: tuple[str, ...] = _peer_tls(
        flags.words, (), "common names, one of which members' certificates must have"
    )
    peer_cert_allowed_hostname: tuple[str, ...] = _peer_tls(
        flags.words, (), "hosts, for one of which members' certificates must be"
    )

    self_signed_cert_validity: int = _both_tls(
        flags.integer(1, 100), 1, "years for which the certificates of --*auto-tls are valid"
    )
    cipher_suites: tuple[str, ...] = _both_tls(
        flags.words, (), "suites of TLS 1.2 to choose from; all safe ones if empty"
    )
    tls_min_version: str = _both_tls(_tls_version, "TLS1.2", "lowest version: TLS1.2 or TLS1.3")
    tls_max_version: str = _both_tls(
        _tls_version, "", "highest version: TLS1.2 or TLS1.3; any if empty"
    )

    auth_token: str = _access(
        flags.text, "simple", "kind of token: simple, or jwt,sign-method=,pub-key=,priv-key=,ttl="
    )
    auth_token_ttl: int = _access(_default_for_zero(300), 300, "seconds that a token lives unused")
    bcrypt_cost: int = _access(flags.integer(4, 31), 10, "cost of a password's hash")
    cors: tuple[str, ...] = _access(
        _words_or_all, ("*",), "origins of web pages that may call this member; *: all"
    )
    host_whitelist: tuple[str, ...] = _access(
        _words_or_all, ("*",), "host names accepted in requests without TLS; *: all"
    )

    initial_corrupt_check: bool = _check(
        flags.boolean, False, "compare the data with the other members before serving clients"
    )
    corrupt_check_time: int = _check(
        flags.duration_ms, 0, "duration between two comparisons of all members' data; 0: none"
    )
    compact_hash_check_enabled: bool = _check(
        flags.boolean, False, "hash the data at each compaction, and compare these hashes"
    )
    compact_hash_check_time: int = _check(
        flags.duration_ms, 60_000, "duration between two such comparisons"
    )

    log_level: str = _log(
        flags.choice("debug", "info", "warn", "error", "panic", "fatal"), "info", "lowest level"
    )
    log_format: str = _log(
        flags.choice("console", "json"), "console", "console: key=value pairs; json: as etcd's"
    )
    log_outputs: tuple[str, ...] = _log(
        flags.words, ("default",), "stderr (the default), stdout, or names of files"
    )
    enable_log_rotation: bool = _log(
        flags.boolean, False, "rename the log file when it is large, and begin a new one"
    )
    log_rotation_config_json: Rotation = _log(  # noqa: RUF009 - a Rotation never changes
        flags.read_rotation,
        Rotation(),
        "megabytes of a file, and the days and the number of renamed files to keep (0: all)",
    )
    listen_metrics_urls: tuple[str, ...] = _log(
        flags.client_urls, (), "more URLs that serve only /metrics and the health pages"
    )
    metrics: str = _log(flags.choice("basic", "extensive"), "basic", "detail of /metrics")

    notes: tuple[str, ...] = ()
    """Remarks for the operator, which are logged as soon as there is a log."""

    @property
    def client_urls(self) -> tuple[str, ...]:
        """All URLs that serve clients."""
        return self.listen_client_urls + self.listen_client_http_urls

    @property
    def compaction(self) -> tuple[str, int]:
        """The mode of the automatic compaction, and the history to keep: milliseconds, or revisions
        in the mode revision. 0 means that there is no automatic compaction.

        If neither flag is given, the mode is space. If only the retention is given, it is periodic,
        as in etcd.
        """
        mode, retention = self.auto_compaction_mode, self.auto_compaction_retention
        if retention:
            return mode or "periodic", read_retention(mode or "periodic", retention)
        return ("space", FLOOR_MS) if mode in ("", "space") else (mode, 0)

    @property
    def lease_checkpoint_ms(self) -> int:
        """How often the rest of a long lease is written to the log; 0 for never."""
        wanted = (
            self.experimental_enable_lease_checkpoint
            and self.experimental_enable_lease_checkpoint_persist
        )
        return LEASE_CHECKPOINT_MS if wanted else 0

    @property
    def request_timeout(self) -> float:
        """The seconds after which a request fails: 5 for the disk, and two elections."""
        return 5.0 + 2 * self.election_timeout / 1e3

    @property
    def has_data(self) -> bool:
        """Whether this member has started before. Then the initial cluster no longer counts."""
        return os.path.isdir(os.path.join(self.data_dir, "member"))


def read_retention(mode: str, value: str) -> int:
    """Read a retention as etcd does. A plain number means hours in the mode periodic, and revisions
    in the mode revision.
    """
    if value.isdecimal() and value.isascii():
        return flags.integer(0)(value) if mode == "revision" else flags.duration_ms(f"{value}h")
    if mode == "revision":
        raise ValueError(f"{value!r} is not a number of revisions")
    return flags.duration_ms(value)


READERS: dict[str, Callable[[str], object]] = {
    item.name.replace("_", "-"): item.metadata["read"]
    for item in fields(NodeConfig)
    if item.metadata
}
"""The reader of each flag."""
