"""Every change to what members store or exchange is declared with its version in formats.txt."""

from __future__ import annotations

import importlib
import struct
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from typing import Any, get_args

import msgspec

from esker.mvcc.lmdb.checksums import FORMAT
from esker.node.apply.requests import KINDS
from esker.node.apply.schema import TABLES
from esker.raft.core.kinds import EntryType, MessageType
from esker.raft.core.versions import OLDEST_PEER_VERSION, PROTOCOL_VERSION
from esker.raft.net.framing import FrameType
from esker.raft.wal.format import FORMAT_VERSION
from tests import baseline

MODULES = """
    raft.codec raft.core.conf_change raft.core.kinds raft.core.message raft.core.types
    raft.net.framing
    raft.net.handshake raft.net.outgoing_stream raft.net.snapshot_stream raft.wal.format
    mvcc.lmdb.checksums mvcc.lmdb.generations mvcc.record mvcc.revision mvcc.schema
    node.apply.auth_store node.apply.lessor node.apply.lineage node.apply.members
    node.apply.prefix_quotas node.apply.requests node.apply.schema node.lease.renewal
    node.maintenance.corruption_check node.identity.description node.identity.facts
    node.membership.reconfigure node.net.peer_rpc
"""
"""The modules that define a format."""

ADVICE = """These formats are new or have changed. Read "Changing a format" in CONTRIBUTING.md,
make sure that the previous release can still run beside this one, and add them to formats.txt
under the unreleased version:
"""


def describe(annotation: Any) -> Iterator[str]:
    """Yield a line if `annotation` is a message or an enumeration."""
    if not isinstance(annotation, type):
        return
    if issubclass(annotation, IntEnum):
        yield f"{annotation.__name__}: " + " ".join(f"{each.name}={each}" for each in annotation)
    elif annotation in (EntryType, MessageType, FrameType):
        numbers = (f"{name}={each}" for name, each in vars(annotation).items() if name.isupper())
        yield f"{annotation.__name__}: {' '.join(numbers)}"
    elif issubclass(annotation, msgspec.Struct):
        fields = msgspec.structs.fields(annotation)
        layout = "array" if annotation.__struct_config__.array_like else "map"
        names = ", ".join(f"{each.encode_name} {type_name(each.type)}" for each in fields)
        yield f"{annotation.__name__}: {layout} of {names}".rstrip()


def type_name(annotation: Any) -> str:
    if hasattr(annotation, "__metadata__"):
        return type_name(annotation.__origin__)
    if arguments := get_args(annotation):
        return f"[{' '.join(map(type_name, arguments))}]"
    return getattr(annotation, "__name__", "...")


def with_nested(roots: list[Any]) -> set[Any]:
    """`roots`, and the types of their fields at any depth."""
    found = set()
    while roots:
        if (annotation := roots.pop()) not in found:
            found.add(annotation)
            roots += get_args(annotation)
            if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
                roots += [field.type for field in msgspec.structs.fields(annotation)]
    return found


def current_formats() -> set[str]:
    lines = {f"entry {kind}: {request.__name__}" for kind, request in KINDS.items()}
    lines.add(f"tables: {' '.join(TABLES)}")
    lines |= {f"database format: {FORMAT}", f"WAL format: {FORMAT_VERSION}"}
    roots = list(KINDS.values())
    for name in MODULES.split():
        module = importlib.import_module(f"esker.{name}")
        for attribute, value in vars(module).items():
            if isinstance(value, struct.Struct):
                lines.add(f"{name}.{attribute}: {value.format}")
            elif isinstance(value, type) and value.__module__ == module.__name__:
                roots.append(value)
    return lines.union(*map(describe, with_nested(roots)))


def declared_formats() -> dict[str, int]:
    """The version of each line in formats.txt."""
    declared, version = {}, 0
    for line in Path(__file__).with_name("formats.txt").read_text().splitlines():
        if line.startswith("version "):
            version = int(line.split()[1])
        elif line and not line.startswith("#"):
            declared[line] = version
    return declared


def test_every_format_is_declared() -> None:
    undeclared = sorted(current_formats() - declared_formats().keys())
    assert not undeclared, ADVICE + "\n".join(undeclared)


def test_no_kind_of_log_entry_is_dropped() -> None:
    assert {line for line in declared_formats() if line.startswith("entry ")} <= current_formats()


def test_this_build_has_the_newest_version_and_accepts_the_last_release() -> None:
    assert max(declared_formats().values()) == PROTOCOL_VERSION
    assert OLDEST_PEER_VERSION <= baseline.PROTOCOL_VERSION <= PROTOCOL_VERSION
