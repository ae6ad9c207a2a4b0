"""The directions of all imports, and the modules that the pure packages must not use."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.tidy.source import IN_ONE_PROCESS, PACKAGES, Module, all_modules, below, imports, modules

pytestmark = IN_ONE_PROCESS

KV_TYPES = ("mvcc.kv", "mvcc.errors", "mvcc.steps")

MESSAGES = ("node.wire.fields", "node.wire.messages", "node.wire.log_messages")
"""The definitions of all messages. Any part of a member may use them."""

PARTS = (
    *("node.access", "node.compactor", "node.consensus", "node.database_work", "node.histograms"),
    *("node.leases", "node.member_changes", "node.other_members", "node.passwords"),
    *("node.peer_calls", "node.proposals", "node.quota", "node.reader", "node.replica"),
    *("node.scheduler", "node.space_reports", "node.tokens", "node.waiting", "node.watches"),
)
"""The parts of a member that its services stand on."""

KNOWS = {
    "raft.core": ("raft.core",),
    "raft.wal": ("raft.wal", "raft.core", "raft.codec"),
    "raft.net": ("raft.net", "raft.core", "raft.codec"),
    "raft": ("raft",),
    "mvcc": ("mvcc",),
    "mvcc.lmdb": ("mvcc.lmdb", "mvcc.overlay", "mvcc.backend", "mvcc.errors"),
    "node.apply": ("node.apply", *MESSAGES, "mvcc", "raft.core.types"),
    "node.wire": ("node.wire", "node.apply.errors", "mvcc.steps", *KV_TYPES),
    "node.consensus": (
        *("node.access", "node.admission", "node.apply", "node.config", "node.proposals"),
        *("node.reads", "node.replica", "node.waiting", "raft.core", "raft.driver"),
    ),
    "node.services": (
        *("node.services", "node.wire", "node.apply", "node.version", *PARTS),
        *("node.checks", "node.txn_checks", "mvcc.steps", "mvcc.txn"),
        *KV_TYPES,
    ),
    "node.serve": (
        *("node.serve", "node.services", "node.wire", "node.apply", "node.version"),
        *("node.consensus", "node.reader", "node.large_answers", "node.proposals"),
        *("node.listeners", "node.scheduler", "node.tls", "node.tls_listener", "mvcc.steps"),
        *("node.flags", "node.process", "raft.net.rare_warnings", "raft.net.sockets"),
        *KV_TYPES,
    ),
    "node.ctl": (
        *("node.ctl", "node.sizes", "node.space", "node.tls_trust"),
        *("node.wire.fields", "node.wire.messages", "raft.net.sockets"),
    ),
    # `snapshot restore` and `convert` write the files of a server, and so need the server's layout.
    "node.ctl.snapshot": (
        *("node.ctl", "node.restore", "node.sizes"),
        *("node.etcd_files", "mvcc.bbolt"),
    ),
    "node.space": ("node.space", "node.sizes", "mvcc.bbolt", "mvcc.schema"),
    "node": ("node", "mvcc", "raft"),
    "tests.cluster": ("tests.cluster", "tests.etcd_snapshots"),
    # It speaks the members' own protocol, to abuse it.
    "tests.cluster.peer": ("tests.cluster", "raft", "node.apply.requests"),
    "tests.chaos": ("tests.chaos", "tests.cluster"),
}
"""For each package or module the names that it may import. The longest matching name counts.

    raft.core < raft.wal, raft.net < raft.driver        mvcc < mvcc.lmdb
    node.apply < node.consensus < node.services < node.serve < node.client_port < node.member
"""

EXCEPTIONS = {
    # The names of the places to die at are an interface for tests.
    ("tests.cluster.test_failpoints", "node.failpoint"),
}

API = ("node.wire", "node.services", "node.serve")
ABOVE_API = ("node.client_port", "node.metrics", "node.etcd_files", *API)
"""The modules that may import the API: besides itself only the port that composes it, the metrics,
and the conversion of etcd's files, whose rows are messages of the API.
"""

PURE = ("raft.core", "mvcc", "node.apply", *MESSAGES)
"""Functions of their input: replicas and reruns must agree byte for byte."""

IMPURE = ("mvcc.lmdb",)
"""The durable backend: files and its writer thread."""

OUTSIDE_WORLD = (
    *("asyncio", "concurrent", "threading", "multiprocessing", "queue", "signal", "socket"),
    *("selectors", "ssl", "http", "urllib", "json", "time", "datetime", "random", "secrets"),
    *("uuid", "os", "io", "pathlib", "tempfile", "shutil", "subprocess", "logging.handlers"),
    *("aiohttp", "uvloop", "lmdb"),
)


def is_pure(module: Module) -> bool:
    return any(below(module.name, name) for name in PURE) and not any(
        below(module.name, name) for name in IMPURE
    )


def rule_of(name: str) -> tuple[str, ...] | None:
    rules = [package for package in KNOWS if below(name, package)]
    return KNOWS[max(rules, key=len)] if rules else None


def wrong_arrows(module: Module) -> Iterator[str]:
    allowed = rule_of(module.name)
    if allowed is None:
        return
    for target, line in imports(module):
        ours = target.split(".")[0] in (*PACKAGES, "tests")
        known = any(below(target, package) for package in allowed)
        if any(below(target, package) for package in API) and target not in MESSAGES:
            known = any(below(module.name, name) for name in ABOVE_API)
        if below(target, "mvcc.lmdb") and below(module.name, "mvcc"):
            known = below(module.name, "mvcc.lmdb")
        if ours and not known and (module.name, target) not in EXCEPTIONS:
            yield f"{module.path}:{line}: {module.name} must not know {target}"


def test_arrows() -> None:
    assert [fault for module in all_modules() for fault in wrong_arrows(module)] == []


def test_no_cycles() -> None:
    graph = {
        module.name: {target for target, _ in imports(module) if target != module.name}
        for module in modules(*PACKAGES)
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(f"modules import each other: {' > '.join(error.args[1])}")


def impurities(node: ast.AST) -> str:
    """The reason why the result of a node depends on more than its input; empty for most nodes."""
    match node:
        case ast.AsyncFunctionDef() | ast.Await():
            return "async"
        case ast.Constant(value=float()):
            return "a float"
        case ast.Call(func=ast.Name(id="id" | "hash" as name)):
            return f"{name}()"
        case ast.For(iter=over) | ast.comprehension(iter=over) if is_set(over):
            return "the order of a set"
    return ""


def is_set(over: ast.expr) -> bool:
    match over:
        case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
    return False


def test_pure() -> None:
    faults = []
    for module in (module for module in all_modules() if is_pure(module)):
        for target, line in imports(module):
            if any(below(target, name) for name in OUTSIDE_WORLD):
                faults.append(f"{module.path}:{line}: {target} in a pure package")
        for node in module.nodes:
            if found := impurities(node):
                faults.append(f"{module.path}:{getattr(node, 'lineno', '?')}: {found}")
    assert faults == []


VAGUE = {"utils", "util", "common", "helpers", "helper", "base", "misc"}


def test_no_vague_names() -> None:
    vague = [module.name for module in all_modules() if VAGUE & set(module.name.split("."))]
    assert vague == []
