"""Builds a new generation from a compacted copy of the current one or from a peer's snapshot."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from typing import NamedTuple

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.lmdb.generations import (
    DATA,
    Generation,
    Generations,
    copy_compact,
    free_bytes,
    sync_path,
)

DISK_RESERVE = 64 << 20
"""Disk space that a defragmentation must leave free for the WAL and the next batches."""

Outcome = Callable[[Exception | None], None]
"""Called once on the loop, with None on success or with the error if nothing was changed."""


class Rebuild(NamedTuple):
    """A request for a new generation: "defrag" copies the current one, "install" uses `source`."""

    name: str
    source: str
    done: Outcome


def build(
    rebuild: Rebuild, current: Generation, generations: Generations, hit: Callable[[str], None]
) -> Generation:
    """Write the next generation and stage the CURRENT that names it.

    The current generation stays in use until `generations.switch()`. On error, the caller must
    clean up.
    """
    number = current.number + 1
    directory = generations.prepare(number)
    data = os.path.join(directory, DATA)
    if rebuild.source:
        expected = _adopt(rebuild.source, data)
    else:
        # LMDB copies the checksums and the manifest as they are, so damage stays detectable.
        expected = current.applied()
        _require_space(current, generations.path)
        hit("defrag.before_copy")
        copy_compact(current.env, directory)
    sync_path(data)
    sync_path(directory)
    if not rebuild.source:
        hit("defrag.after_copy")
    fresh = generations.load(directory)
    try:
        if fresh.applied() != expected:
            raise CorruptionError(f"it holds {fresh.applied()}, expected {expected}", data)
        generations.stage(number)
        hit(f"{rebuild.name}.before_current")
    except Exception:
        fresh.env.close()
        raise
    return fresh


def _adopt(source: str, target: str) -> tuple[int, int]:
    """Put a verified snapshot at `target`. Return its (index, term)."""
    with read_file(source) as file:
        applied = file.applied
        if applied == (0, 0):
            raise CorruptionError("it holds no consistentIndex")
    _link_or_copy(source, target)
    return applied


def _require_space(current: Generation, path: str) -> None:
    need = current.size().in_use * 11 // 10 + DISK_RESERVE
    free = free_bytes(path)
    if free < need:
        raise BackendFailed(path, f"a copy needs {need} bytes of free disk space, {free} available")


def _link_or_copy(source: str, target: str) -> None:
    """Hard-link `source` to `target`, or copy it across file systems.

    `source` must remain until CURRENT names the new generation.
    """
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
        os.chmod(target, 0o600)
