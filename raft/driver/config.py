"""The driver's settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from esker.raft.core.config import MIB, Config

CATCH_UP_BYTES: Final = 128 * MIB
LOG_BYTES_MAX: Final = 256 * MIB


@dataclass(frozen=True, kw_only=True)
class DriverConfig:
    """The driver's settings, including the core's. The driver sets `core.applied` itself."""

    core: Config
    tick_seconds: float = 0.1
    snapshot_count: int = 10_000
    """The number of entries between snapshot markers, which a restart may have to replay. The
    default is etcd's.
    """
    catch_up_entries: int = 5_000
    """The number of entries before the marker that stay in memory, so that a slightly lagging
    follower needs no snapshot. The default is etcd's.
    """
    hasten_first_election: bool = True
    """After startup, campaign within a few ticks if a quorum is reachable and there is no leader,
    instead of waiting for the election timeout.
    """
    catch_up_bytes: int = CATCH_UP_BYTES
    """The size of the in-memory log beyond which fewer catch-up entries are kept. A marker is
    written whenever the log has grown by half of this.
    """
    log_bytes_max: int = LOG_BYTES_MAX
    """The limit of the in-memory log. It gets this long only while a follower needs the entries
    after a snapshot, or while entries wait to be committed or applied.
    """
