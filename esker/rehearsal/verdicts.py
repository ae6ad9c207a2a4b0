"""What a rehearsal reports, and the verdicts that follow from the settings alone."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import NamedTuple
from urllib.parse import urlsplit

from esker.node.config.settings import STANDARD_OUTPUT, NodeConfig
from esker.node.net.tls_expiry import WARNING_SECONDS, format_time
from esker.node.runtime.logs import STREAMS

RESULTS = FAILED, WARNING, OK, NOTE = "FAILED", "warning", "ok", "note"
"""In the order of the report. A warning needs a decision, and a note is a routine difference."""


class Verdict(NamedTuple):
    part: str
    result: str
    detail: str


def on_flags(config: NodeConfig) -> Iterator[Verdict]:
    problems = [*_unwritable_logs(config), *_shared_addresses(config)]
    yield from (Verdict("flags", FAILED, problem) for problem in problems)
    if not problems:
        yield Verdict("flags", OK, "esker accepts them")
    if not config.auto_compaction_retention:
        detail = (
            "esker compacts old revisions by itself, which etcd does not with these flags. To keep"
            " all history, add --auto-compaction-retention=0"
        )
        yield Verdict("flags", WARNING, detail)
    yield from (Verdict("flags", NOTE, note) for note in (*config.notes, *_other_defaults(config)))


def _unwritable_logs(config: NodeConfig) -> Iterator[str]:
    """Opening them would create them."""
    files = [("--log-outputs", path) for path in config.log_outputs if path not in STREAMS]
    if config.audit_log not in ("", *STANDARD_OUTPUT):
        files.append(("--audit-log", config.audit_log))
    for flag, path in files:
        existing = path if os.path.exists(path) else os.path.dirname(os.path.abspath(path))
        if os.path.isdir(path) or not os.access(existing, os.W_OK):
            yield f"{flag}: cannot write to {path}"


def _shared_addresses(config: NodeConfig) -> Iterator[str]:
    """etcd can listen on an address twice with --socket-reuse-port, which esker ignores."""
    same = {"localhost", "127.0.0.1"}
    urls = config.client_urls + config.listen_peer_urls + config.listen_metrics_urls
    for one, other in combinations((urlsplit(url) for url in urls if url.startswith("http")), 2):
        hosts = {one.hostname, other.hostname}
        overlap = hosts == same or (len(hosts) == 2 and "0.0.0.0" in hosts)
        if overlap and one.port == other.port:
            yield f"{one.geturl()} and {other.geturl()} listen on the same address. Remove one"


def _other_defaults(config: NodeConfig) -> Iterator[str]:
    if config.auto_compacts and config.compaction[0] != "space":
        yield "esker keeps less history than the retention if the quota needs the room"
    if not config.cors:
        yield "web pages from other origins will be rejected, unless --cors lists them"
    if config.log_format != "json":
        yield "the log will be key=value pairs. For JSON, add --log-format=json"


def on_certificates(config: NodeConfig, expiry: Mapping[str, float]) -> Iterator[Verdict]:
    """For certificates that esker accepts. `expiry` is by flag."""
    if expiry:
        yield Verdict("certificates", OK, "esker accepts this member's")
    for flag, end in expiry.items():
        if end - time.time() < WARNING_SECONDS:
            yield Verdict("certificates", WARNING, f"--{flag} expires at {format_time(end)}")
    if config.trusted_ca_file:
        detail = (
            "unlike etcd, esker rejects clients whose RSA key has fewer than 2048 bits. To test a"
            " client's certificate, give it in --cert and --key"
        )
        yield Verdict("certificates", NOTE, detail)
