"""Finds the faults of a write-ahead log without changing it."""

from __future__ import annotations

from esker.raft.wal.disk import Disk
from esker.raft.wal.replay import CorruptWal, replay_directory


def verify(disk: Disk, path: str) -> list[str]:
    """Return one line per problem in the WAL at `path`.

    This is read-only and takes no lock. It also reports a torn tail, which opening the WAL would
    truncate.
    """
    try:
        replay = replay_directory(disk, path)
        replay.state(path)
    except (CorruptWal, OSError) as error:
        return [str(error)]
    if replay.torn is None:
        return []
    return [f"{path}/{replay.segments[-1].name}: torn tail at {replay.torn}"]
