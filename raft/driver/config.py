"""The driver's settings."""

from __future__ import annotations

from dataclasses import dataclass

from esker.raft.core.config import Config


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
    log_bytes_max: int = 256 * 1024 * 1024
    """A soft limit on the in-memory log. Above it, markers are written sooner and fewer catch-up
    entries are kept.
    """
