"""Planted bugs in the limits on memory and disk. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_FOOTPRINT = (
    bug(
        "log-kept-for-snapshot",
        "the log has no limit while a snapshot is being sent",
        (
            "raft.driver.checkpoints:Checkpoints.shorten",
            "self._shrink_to(config.log_bytes_max)",
            "pass",
        ),
    ),
    bug(
        "log-outruns-apply",
        "a member takes entries however far its database lags",
        (
            "raft.driver.ready_handler:ReadyHandler.has_room_for",
            "if not self._checkpoints.is_full or not message.entries:",
            "if True:",
        ),
    ),
    bug(
        "reader-never-cancelled",
        "a slow reader may grow the database file without limit",
        ("mvcc.lmdb.readers:OpenReaders.limit", "reader.cancel(reason)", "pass"),
    ),
    bug(
        "old-generations-kept",
        "slow readers may keep any number of replaced files",
        ("mvcc.lmdb.readers:OpenReaders.cancel_replaced", "reader.cancel(_REPLACED)", "pass"),
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="ballast_clients") for each in _FOOTPRINT}
