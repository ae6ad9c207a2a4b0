"""DriverConfig has the settings of the driver (`driver.py`).

WAL means write-ahead log. A marker is a record in the WAL that names a snapshot. A restart replays
only the entries after the newest marker.
"""

from __future__ import annotations

from dataclasses import dataclass

from esker.raft.core.config import Config


@dataclass(frozen=True, kw_only=True)
class DriverConfig:
    """The settings of the driver. `core` has the settings of the core; the driver itself sets
    `core.applied`.
    """

    core: Config
    tick_seconds: float = 0.1
    snapshot_count: int = 10_000
    """The number of entries between two markers in the WAL. A restart may have to replay as many
    entries. The default is that of etcd.
    """
    catch_up_entries: int = 5_000
    """The number of entries before the marker that stay in memory. A follower that only lacks
    these entries needs no snapshot. The default is that of etcd.
    """
    hasten_first_election: bool = True
    """Whether the first election after a start may begin earlier. If the member reaches a quorum
    and hears no leader, it waits only a few ticks instead of the election timeout.
    """
    log_bytes_max: int = 256 * 1024 * 1024
    """The greatest normal size of the log in memory. Above it, a marker is written earlier, and
    fewer entries before the marker stay in memory.
    """
