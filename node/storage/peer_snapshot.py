"""The database copy that a leader sends to a peer whose next entries are no longer in the log."""

from __future__ import annotations

import msgspec

from esker.mvcc.backend import META
from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.generations import open_file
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
        self.snapshot = Snapshot(copy.index, copy.term, _conf_state_in(copy.path))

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
    except BackendFailed as error:
        raise OSError(str(error)) from error


def _conf_state_in(path: str) -> ConfState:
    """Return the Raft configuration as of the copy. It may be newer than the one that the driver
    had when it requested the copy.
    """
    with open_file(path) as env, env.begin() as txn:
        row = txn.get(CONF_STATE, db=env.open_db(META.encode(), txn=txn, create=False))
    return msgspec.msgpack.decode(row, type=ConfState) if row else ConfState()
