"""The flags of etcd 3.4 to 3.6 that are no settings of esker, and the other names and defaults of
its settings.

The settings themselves are the fields of `node.config.settings.NodeConfig`. A member accepts each
flag of this module, and says in its log why the flag has no effect. It refuses only a value that
asks for something that esker would not do, and that clients or other members rely on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from esker.node.config import values as flags

EXPERIMENTAL = "experimental-"
"""etcd 3.6 has dropped this beginning from the names of most flags. esker accepts both names."""


class Unused(NamedTuple):
    """A flag of etcd that is no setting of esker.

    - `why`: the reason, as the end of a sentence that begins with the flag.
    - `boolean`: whether the flag may stand without a value.
    - `accepted`: the values that a member accepts. None stands for all values.
    - `first_start`: whether the flag matters only while the member has no data. Then a member with
      data accepts all values.
    """

    why: str
    boolean: bool = False
    accepted: tuple[str, ...] | None = None
    first_start: bool = False


_WITHOUT_EFFECT = (
    # The reason, the flags that are true or false, and the other flags.
    ("esker has only the v3 API", "enable-v2", "enable-v2v3 v2-deprecation"),
    (
        "esker is no proxy",
        "",
        "proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout"
        " proxy-read-timeout",
    ),
    (
        "esker asks no discovery service",
        "discovery-insecure-transport discovery-insecure-skip-tls-verify",
        "discovery-fallback discovery-proxy discovery-srv-name discovery-dial-timeout"
        " discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout"
        " discovery-cert discovery-key discovery-cacert discovery-user discovery-password",
    ),
    (
        "esker sends no traces",
        "enable-distributed-tracing",
        "distributed-tracing-address distributed-tracing-service-name"
        " distributed-tracing-instance-id distributed-tracing-sampling-rate",
    ),
    ("the JSON API is always available", "enable-grpc-gateway", ""),
    ("there is no profiler", "enable-pprof", ""),
    ("there is one kind of logger", "", "logger"),
    ("--log-level is for all parts", "", "log-package-levels"),
    ("slow requests are not logged", "", "warning-apply-duration warning-unary-request-duration"),
    ("a member always asks for pre-votes before an election", "pre-vote", ""),
    ("the log is always synced", "unsafe-no-fsync", ""),
    ("a member deletes the files that it no longer needs", "", "max-snapshots max-wals"),
    (
        "the database is LMDB",
        "txn-mode-write-with-shared-buffer",
        "backend-bbolt-freelist-type",
    ),
    ("the memory is not locked", "memory-mlock", ""),
    (
        "a member defragments while it serves, not at startup",
        "",
        "bootstrap-defrag-threshold-megabytes",
    ),
    ("a member serves clients during a defragmentation", "stop-grpc-service-on-defrag", ""),
    ("a downgrade changes no data", "", "downgrade-check-time"),
    ("heartbeats show whether a connection works", "", "raft-read-timeout raft-write-timeout"),
    ("only a flood of pings is refused", "", "grpc-keepalive-min-time"),
    ("only one process can listen on a port", "socket-reuse-port", ""),
    ("addresses of closed connections are always used again", "socket-reuse-address", ""),
    ("a certificate of a peer may come from any address", "peer-skip-client-san-verification", ""),
    ("a member does not connect to its own client port", "", "client-cert-file client-key-file"),
    ("etcd ignores this flag, too", "", "next-cluster-version-compatible"),
)

UNUSED: Mapping[str, Unused] = {
    "proxy": Unused("esker is no proxy", accepted=("", "off", "false")),
    **{
        name: Unused(
            "esker asks no discovery service: name the members with --initial-cluster",
            accepted=("",),
            first_start=True,
        )
        for name in ("discovery", "discovery-srv", "discovery-endpoints", "discovery-token")
    },
    **{
        name: Unused(why, boolean=names is booleans)
        for why, booleans, others in _WITHOUT_EFFECT
        for names in (booleans, others)
        for name in names.split()
    },
}
"""Each of these flags, by its name without `experimental-`."""

OTHER_DEFAULTS: Mapping[str, str] = {
    "data-dir": "`<name>.etcd`; the data have another format",
    "snapshot-count": "the same since 3.6; before, `100000`, which needs more memory and disk",
    "auto-compaction-mode": "`periodic`; also in esker, if only the retention is given",
    "auto-compaction-retention": "`0`: no compaction, so the history can fill the database",
    "experimental-enable-lease-checkpoint": "`false`: a new leader gives long leases their full"
    " time again",
    "experimental-enable-lease-checkpoint-persist": "`false`: a restarted cluster forgets the"
    " time left",
    "log-format": "`json`; `console` is easier to read in a terminal",
}
"""The settings that have another default in etcd, with this default and the reason."""

ONLY_ESKER = ("auto-compaction-quota-percent", "client-cert-allowed-cn")
"""The settings that no release of etcd has."""

_OTHER_NAMES = {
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
    "SetMemberLocalAddr": "",
    "AllAlpha": "",
    "AllBeta": "",
}
"""The flag that each feature gate of etcd 3.6 stands for. An empty name stands for no flag."""


def canonical(name: str, known: Mapping[str, object]) -> str:
    """Return the name under which a flag is in `known` or in UNUSED. Return an unknown name
    unchanged.
    """
    name = _OTHER_NAMES.get(name, name)
    short = name.removeprefix(EXPERIMENTAL)
    return short if name not in known and (short in known or short in UNUSED) else name


def is_boolean(name: str, known: Mapping[str, Callable[[str], object]]) -> bool:
    """Whether a flag may stand without a value."""
    name = canonical(name, known)
    unused = UNUSED.get(name)
    return name == "debug" or known.get(name) is flags.boolean or bool(unused and unused.boolean)


def settings_of(name: str, text: str) -> Iterator[tuple[str, str]]:
    """Yield the flags, with their values, that one flag stands for. Most flags stand for
    themselves.

    Raises ValueError if etcd has no such feature gate.
    """
    if name == "debug":
        if flags.boolean(text or "false"):
            yield "log-level", "debug"
    elif name == "feature-gates":
        for word in flags.words(text):
            gate, _, value = word.partition("=")
            if gate not in GATES:
                raise ValueError(f"etcd has no feature gate {gate!r}")
            if GATES[gate]:
                yield GATES[gate], value
    else:
        yield name, text
