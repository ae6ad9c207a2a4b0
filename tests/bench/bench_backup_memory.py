"""Measures the peak memory of the backup's steps that read a whole database.

    python -m tests.bench.bench_backup_memory [bytes per value] [MB in the database]

Each step runs in a process of its own. The snapshot is written directly, and a stub lists the
cluster's keys, because a member would take an hour to load and dump millions of them. The default
needs about 10 GB of disk space.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

from esker.backup.catalog import Catalog
from esker.backup.continuity import compare_with_snapshot, find_discontinuity
from esker.backup.destination import Directory
from esker.backup.files import Auth, new_generation, store_snapshot
from esker.bbolt.reader import BboltFile, FileBytes
from esker.bbolt.writer import BboltWriter
from esker.client import KeyValue
from esker.ctl.__main__ import run
from esker.mvcc.revision import row_key
from esker.node.codec.protobuf import writer

ROW_BYTES = 75
"""What a row takes apart from its value."""


def pairs(keys: int, value_bytes: int) -> Iterator[KeyValue]:
    """The keys in order. Values compress to a half."""
    for revision in range(2, keys + 2):
        value = os.urandom(value_bytes // 2).hex().encode() if value_bytes else b""
        yield KeyValue(b"/registry/pods/%010d" % revision, value, revision, revision, 1)


class Member:
    """Serves the keys of the snapshot. It is its own range."""

    def __init__(self, keys: int) -> None:
        self.revision = keys + 1

    def range(self, *_: object, **__: object) -> Self:
        return self

    def __iter__(self) -> Iterator[KeyValue]:
        return pairs(self.revision - 1, 0)


def write(root: Path, keys: int, value_bytes: int) -> None:
    encode, now = writer(KeyValue), time.time()
    with open(root / "snapshot.db", "w+b") as file:
        database = BboltWriter(file)
        rows = ((row_key(each.mod_revision, 0), encode(each)) for each in pairs(keys, value_bytes))
        database.add_bucket(b"key", rows)
        database.add_bucket(b"meta", [])
        database.finish()
        destination = Directory(str(root / "backup"))
        store_snapshot(destination, new_generation(1, now), file, keys + 1, now, auth=Auth())
        print(f"{keys:,} keys in {file.seek(0, 2) / 1e9:.2f} GB")


def compare(root: Path, *_: int) -> None:
    catalog = Catalog.read(str(root / "backup"))
    with open(root / "snapshot.db", "rb") as file:
        assert not compare_with_snapshot(catalog, catalog.locate(None), BboltFile(FileBytes(file)))


def check_continuity(root: Path, keys: int, _: int) -> None:
    member: Any = Member(keys)
    assert not find_discontinuity(Catalog.read(str(root / "backup")), member, restarted=True)


def restore(root: Path, *_: int) -> None:
    """A bump compacts all history, which is the expensive case."""
    files = [str(root / "backup"), str(root / "restored.db")]
    assert run(["backup", "restore", *files, "--bump-revision=1000"]) == 0


def measure(step: Callable[[Path, int, int], None], root: Path, keys: int, size: int) -> None:
    start = time.process_time()
    step(root, keys, size)
    peak = int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1024
    print(f"{step.__name__}: {peak:.0f} MiB, {time.process_time() - start:.0f} s of CPU")


def main(value_bytes: int = 3950, megabytes: int = 2000) -> None:
    keys = megabytes * 10**6 // (value_bytes + ROW_BYTES)
    with tempfile.TemporaryDirectory() as directory:
        for step in (write, compare, check_continuity, restore):
            arguments = step, Path(directory), keys, value_bytes
            process = multiprocessing.get_context("spawn").Process(target=measure, args=arguments)
            process.start()
            process.join()
            assert process.exitcode == 0


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
