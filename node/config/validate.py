"""Checks settings against each other, the file system and DNS."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from esker.node.config import values
from esker.node.config.ciphers import OPENSSL_NAMES, TLS13_NAMES
from esker.node.config.peer_urls import same_addresses
from esker.node.config.settings import NodeConfig
from esker.node.runtime.logs import STREAMS

SMALL_QUOTA_BYTES = 1 << 20


def find_errors(config: NodeConfig) -> Iterator[str]:
    yield from _timing_errors(config)
    yield from _auth_token_errors(config)
    yield from _address_errors(config)
    files = [output for output in config.log_outputs if output not in STREAMS]
    if config.enable_log_rotation and len(files) != 1:
        yield "--enable-log-rotation: needs exactly one file in --log-outputs"
    for prefix in ("", "peer-"):
        yield from (_secret_errors if config.secrets else _certificate_errors)(config, prefix)
    yield from _tls_choice_errors(config)
    if config.cluster_spec and not config.strict_reconfig_check:
        yield "--cluster-spec: needs --strict-reconfig-check, or scaling could lose the quorum"
    if not config.has_data:
        yield from bootstrap_errors(config)


def find_warnings(config: NodeConfig) -> Iterator[str]:
    """Yield a message for each setting that is valid but probably a mistake."""
    if config.quota_backend_bytes < SMALL_QUOTA_BYTES:
        yield (
            f"--quota-backend-bytes: {config.quota_backend_bytes} is a very small quota;"
            " the unit is bytes"
        )
    for prefix, urls in (("", config.client_urls), ("peer-", config.listen_peer_urls)):
        name = f"{prefix}client-cert-auth"
        if _value(config, name) and not any(map(values.uses_tls, urls)):
            yield f"--{name} has no effect: no listen URL uses https://"


def _value(config: NodeConfig, flag: str) -> Any:
    return getattr(config, flag.replace("-", "_"))


def _timing_errors(config: NodeConfig) -> Iterator[str]:
    heartbeat, election = config.heartbeat_interval, config.election_timeout
    if election < 5 * heartbeat:
        yield (
            f"--election-timeout: {election} ms must be at least five times"
            f" --heartbeat-interval ({heartbeat} ms)"
        )
    try:
        _ = config.compaction
    except ValueError as error:
        yield f"--auto-compaction-retention: {error}"
    if config.stays_small and config.auto_compaction_retention:
        yield "--auto-compaction-retention: the live mode takes none"
    if config.compact_hash_check_enabled and config.compact_hash_check_time == 0:
        yield "--compact-hash-check-time: must be greater than 0"


def _auth_token_errors(config: NodeConfig) -> Iterator[str]:
    kind = config.auth_token.partition(",")[0]
    if kind == "jwt":
        from esker.node.config.jwt_option import read_signing

        try:
            read_signing(config.auth_token)
        except ValueError as error:
            yield f"--auth-token: {error}"
    elif config.auth_token != "simple":
        yield f"--auth-token: {config.auth_token!r} must be simple or jwt,..."


def _address_errors(config: NodeConfig) -> Iterator[str]:
    if not config.name or "=" in config.name or "," in config.name:
        yield f"--name: {config.name!r} must not be empty or contain '=' or ','"
    listen_urls: tuple[str, ...] = ()
    for kind in ("client", "client-http", "peer", "metrics"):
        flag = f"listen-{kind}-urls"
        urls: tuple[str, ...] = _value(config, flag)
        listen_urls += urls
        if not urls and (kind == "client" or (kind == "peer" and not config.is_embedded)):
            yield f"--{flag}: needs at least one URL"
        for url in urls:
            if not values.binds(url):
                yield f"--{flag}: {url} must have an IP address or localhost as its host"
    if not (config.advertise_client_urls or config.is_embedded):
        yield "--advertise-client-urls: needs at least one URL"
    if not config.initial_advertise_peer_urls:
        yield "--initial-advertise-peer-urls: needs at least one URL"
    for url in values.duplicates(listen_urls):
        yield f"{url} appears twice among the listen URLs"


def _secret_errors(config: NodeConfig, prefix: str) -> Iterator[str]:
    names = "cert-file", "key-file", "trusted-ca-file", "auto-tls", "client-cert-auth"
    rules = "crl-file", "cert-allowed-cn", "cert-allowed-hostname"
    for flag in (*(prefix + n for n in names), *((prefix or "client-") + n for n in rules)):
        if _value(config, flag):
            yield f"--{flag}: certificates are derived from the secret. Remove one of the two"
    if config.tls_max_version == "TLS1.2" and not prefix:
        yield "--tls-max-version: a secret needs TLS1.3"


def _certificate_errors(config: NodeConfig, prefix: str) -> Iterator[str]:
    """Check the TLS files for clients (`prefix` is empty) or peers (`peer-`)."""

    names = [prefix + name for name in ("cert-file", "key-file", "trusted-ca-file")]
    crl_flag = f"{prefix or 'client-'}crl-file"
    files = {flag: _value(config, flag) for flag in (*names, crl_flag)}
    certificate, key, ca_file, crl_file = files.values()
    urls = config.listen_peer_urls if prefix else config.client_urls + config.listen_metrics_urls
    if bool(certificate) != bool(key):
        yield f"--{prefix}cert-file and --{prefix}key-file must be given together"
    if not any(map(values.uses_tls, urls)) and not certificate:
        # Nothing uses TLS, so the other settings have no effect. etcd accepts them too.
        return
    if not certificate and not _value(config, f"{prefix}auto-tls"):
        yield (
            f"--{prefix}cert-file and --{prefix}key-file are required to listen on https"
            f" (or --{prefix}auto-tls)"
        )
    if _value(config, f"{prefix}client-cert-auth") and not ca_file:
        yield f"--{prefix}client-cert-auth: needs --{prefix}trusted-ca-file"
    if crl_file and not ca_file:
        yield f"--{crl_flag}: needs --{prefix}trusted-ca-file"
    if prefix:
        files["peer-client-cert-file"] = config.peer_client_cert_file
        files["peer-client-key-file"] = config.peer_client_key_file
        if bool(config.peer_client_cert_file) != bool(config.peer_client_key_file):
            yield "--peer-client-cert-file and --peer-client-key-file must be given together"
    for flag, path in files.items():
        if path and not os.path.isfile(path):
            yield f"--{flag}: no such file: {path}"
    for name in (f"{prefix or 'client-'}cert-allowed-{part}" for part in ("cn", "hostname")):
        if _value(config, name) and not ca_file:
            yield f"--{name}: needs --{prefix}trusted-ca-file, or any client could claim the name"


def _tls_choice_errors(config: NodeConfig) -> Iterator[str]:
    if config.peer_cert_allowed_cn and config.peer_cert_allowed_hostname:
        yield "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive"
    if config.tls_max_version and config.tls_min_version > config.tls_max_version:
        yield (
            f"--tls-min-version: {config.tls_min_version} is above"
            f" --tls-max-version ({config.tls_max_version})"
        )
    for name in config.cipher_suites:
        if name not in OPENSSL_NAMES and name not in TLS13_NAMES:
            yield f"--cipher-suites: unknown TLS 1.2 cipher suite {name!r}"
    if config.cipher_suites and config.tls_min_version == "TLS1.3":
        yield "--cipher-suites: TLS 1.3 cipher suites are not configurable"


def bootstrap_errors(config: NodeConfig) -> Iterator[str]:
    """Yield the problems with the flags that matter only to a member without data."""
    cluster, own = config.initial_cluster, config.initial_advertise_peer_urls
    if config.name not in cluster:
        known = ", ".join(sorted(cluster)) or "no members"
        yield f"--initial-cluster: does not include this member {config.name!r}; it lists {known}"
    elif not same_addresses(cluster[config.name], own):
        yield (
            f"--initial-cluster: lists {config.name} at {', '.join(cluster[config.name])}, but"
            f" --initial-advertise-peer-urls is {', '.join(own)}"
        )
    for url in values.duplicates([url for urls in cluster.values() for url in urls]):
        owners = [name for name, urls in cluster.items() if url in urls]
        yield f"--initial-cluster: {url} is given twice ({', '.join(owners)})"
