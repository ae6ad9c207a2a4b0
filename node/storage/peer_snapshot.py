"""The database copy that a leader sends to a peer whose next entries are no longer in the log."""

from __future__ import annotations

import msgspec

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.view import Copy
from esker.node.apply.schema import CONF_STATE
from esker.raft.core.types import ConfState, Snapshot


class StateCopy:
    """A copy of the database as of one commit. Implements `raft.net.transport.SnapshotSource`.

    All methods block, so call them in a worker thread. `close` deletes the file.
    """

    def __init__(self, copy: Copy) -> None:
        self._copy = copy
        self._file = open(copy.path, "rb")  # noqa: SIM115 - closed by close()
        self.size = copy.size
        # This may be newer than the configuration that the driver had when it requested the copy.
        row = copy.meta.get(CONF_STATE)
        conf_state = msgspec.msgpack.decode(row, type=ConfState) if row else ConfState()
        self.snapshot = Snapshot(copy.index, copy.term, conf_state)

    def read(self, limit: int) -> bytes:
        """Read up to `limit` bytes. Return b"" at the end of the file."""
        return self._file.read(limit)

    def close(self) -> None:
        self._file.close()
        self._copy.close()


def copy_state(backend: LmdbBackend) -> StateCopy:
    """Copy the database, which takes seconds per gigabyte. Raises OSError if the disk is full, in
    which case the peer has to wait.
    """
    try:
        return StateCopy(backend.open_copy())
    except (BackendFailed, CorruptionError) as error:  # The backend itself reports damage.
        raise OSError(str(error)) from error
