"""Compatibility with etcd 3.4 to 3.7: ignored flags, aliases and differing defaults.

A member accepts every flag in UNUSED and logs why it has no effect. It rejects a value only if
clients or peers would depend on behavior that esker does not have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from esker.node.config import values
from esker.node.config.settings import READERS

EXPERIMENTAL = "experimental-"
"""etcd 3.6 dropped this prefix from most flags. esker accepts both names."""


class Unused(NamedTuple):
    """An etcd flag that esker ignores.

    - `reason`: completes the message "--flag has no effect: ...".
    - `boolean`: the flag may appear without a value.
    - `accepted`: the allowed values, or None for any.
    - `first_start`: the flag only matters at bootstrap, so a member with data accepts any value.
    """

    reason: str
    boolean: bool = False
    accepted: tuple[str, ...] | None = None
    first_start: bool = False


_WITHOUT_EFFECT = (
    # (reason, boolean flags, other flags)
    ("esker has only the v3 API", "enable-v2", "enable-v2v3 v2-deprecation"),
    (
        "esker has no proxy mode",
        "",
        "proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout"
        " proxy-read-timeout",
    ),
    (
        "esker has no discovery",
        "discovery-insecure-transport discovery-insecure-skip-tls-verify",
        "discovery-fallback discovery-proxy discovery-srv-name discovery-dial-timeout"
        " discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout"
        " discovery-cert discovery-key discovery-cacert discovery-user discovery-password",
    ),
    (
        "esker has no distributed tracing",
        "enable-distributed-tracing",
        "distributed-tracing-address distributed-tracing-service-name"
        " distributed-tracing-instance-id distributed-tracing-sampling-rate",
    ),
    ("the JSON API is always enabled", "enable-grpc-gateway", ""),
    ("there is no profiler", "enable-pprof", ""),
    ("there is only one logger", "", "logger"),
    ("--log-level applies to all packages", "", "log-package-levels"),
    ("pre-vote is always enabled", "pre-vote", ""),
    ("the WAL is always fsynced", "unsafe-no-fsync", ""),
    ("obsolete files are deleted automatically", "", "max-snapshots max-wals"),
    (
        "the database is LMDB",
        "txn-mode-write-with-shared-buffer",
        "backend-bbolt-freelist-type",
    ),
    ("esker does not lock memory", "memory-mlock", ""),
    ("defragmentation runs online, not at startup", "", "bootstrap-defrag-threshold-megabytes"),
    ("defragmentation does not block clients", "stop-grpc-service-on-defrag", ""),
    ("a downgrade changes no data", "", "downgrade-check-time"),
    ("heartbeats detect dead peer connections", "", "raft-read-timeout raft-write-timeout"),
    ("only ping floods are rejected", "", "grpc-keepalive-min-time"),
    ("SO_REUSEPORT is never set", "socket-reuse-port", ""),
    ("SO_REUSEADDR is always set", "socket-reuse-address", ""),
    ("a member does not connect to its own client port", "", "client-cert-file client-key-file"),
    ("etcd ignores this flag too", "", "next-cluster-version-compatible"),
)

UNUSED: Mapping[str, Unused] = {
    "proxy": Unused("esker has no proxy mode", accepted=("", "off", "false")),
    **{
        name: Unused(
            "esker has no discovery; list the members in --initial-cluster",
            accepted=("",),
            first_start=True,
        )
        for name in ("discovery", "discovery-srv", "discovery-endpoints", "discovery-token")
    },
    **{
        name: Unused(reason, boolean=names is booleans)
        for reason, booleans, others in _WITHOUT_EFFECT
        for names in (booleans, others)
        for name in names.split()
    },
}
"""The ignored flags, by name without the `experimental-` prefix."""

OTHER_DEFAULTS: Mapping[str, str] = {
    "cors": "`*`: any web page can call the member",
    "data-dir": "`<name>.etcd`; the data format differs",
    "backend-batch-interval": "`100ms`, which takes more CPU time",
    "snapshot-count": "same since 3.6; `100000` before, which uses more memory and disk",
    "auto-compaction-mode": "`periodic`; esker uses it too if only the retention is set",
    "auto-compaction-retention": "`0`: no compaction, so history can fill the database",
    "experimental-enable-lease-checkpoint": "`false`: a new leader resets long leases to their"
    " full TTL",
    "experimental-enable-lease-checkpoint-persist": "`false`: remaining TTLs are lost when the"
    " cluster restarts",
    "corrupt-check-time": "`0s`: members that diverge go unnoticed",
    "log-format": "`json`; `console` is easier to read in a terminal",
}
"""etcd's default, with an explanation, for each flag whose default differs."""

ONLY_ESKER = (
    "audit-log",
    "scrub-interval",
    "auto-compaction-quota-percent",
    "auto-compaction-undo-window",
    "client-cert-allowed-cn",
    "client-memory-bytes",
    "cluster-spec",
    "secret-file",
    "self-repair",
    "set-member-localaddr",
)
"""Flags that no etcd release has."""

_ALIASES = {
    "log-output": "log-outputs",
    "experimental-snapshot-catch-up-entries": "snapshot-catchup-entries",
}

GATES = {
    "CompactHashCheck": "compact-hash-check-enabled",
    "InitialCorruptCheck": "initial-corrupt-check",
    "LeaseCheckpoint": "experimental-enable-lease-checkpoint",
    "LeaseCheckpointPersist": "experimental-enable-lease-checkpoint-persist",
    "StopGRPCServiceOnDefrag": "stop-grpc-service-on-defrag",
    "TxnModeWriteWithSharedBuffer": "txn-mode-write-with-shared-buffer",
    "SetMemberLocalAddr": "set-member-localaddr",
    "FastLeaseKeepAlive": "",
    "PriorityRequest": "",
    "AllAlpha": "",
    "AllBeta": "",
}
"""The flag behind each of etcd's feature gates, or "" if there is none."""


def canonical(name: str) -> str:
    """Resolve an alias to its name in READERS or UNUSED. Unknown names are returned unchanged."""
    name = _ALIASES.get(name, name)
    short = name.removeprefix(EXPERIMENTAL)
    return short if name not in READERS and (short in READERS or short in UNUSED) else name


def is_boolean(name: str) -> bool:
    name = canonical(name)
    unused = UNUSED.get(name)
    return name == "debug" or READERS.get(name) is values.boolean or bool(unused and unused.boolean)


def expand(name: str, text: str) -> Iterator[tuple[str, str]]:
    """Expand --debug and --feature-gates into (flag, value) pairs; yield other flags unchanged.

    Raises ValueError for an unknown feature gate.
    """
    if name == "debug":
        if values.boolean(text or "false"):
            yield "log-level", "debug"
    elif name == "feature-gates":
        for word in values.words(text):
            gate, _, value = word.partition("=")
            if gate not in GATES:
                raise ValueError(f"unknown feature gate {gate!r}")
            if GATES[gate]:
                yield GATES[gate], value
    else:
        yield name, text
