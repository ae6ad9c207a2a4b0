"""The database copy that a leader sends to a peer whose next entries are no longer in the log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec

from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.apply.schema import CONF_STATE
from esker.raft.core.types import ConfState, Snapshot


class StateCopy:
    """The database as of one commit. Implements `raft.net.transport.SnapshotSource`.

    All methods block, so call them in a worker thread. The backend itself reports damage.
    """

    def __init__(self, backend: LmdbBackend) -> None:
        with _as_os_error():
            self._copy = copy = backend.open_copy()
        self.size = copy.size
        # This may be newer than the configuration that the driver had when it requested the copy.
        row = copy.meta.get(CONF_STATE)
        conf_state = msgspec.msgpack.decode(row, type=ConfState) if row else ConfState()
        self.snapshot = Snapshot(copy.index, copy.term, conf_state)

    def read(self, limit: int) -> bytes:
        with _as_os_error():
            return self._copy.read(limit)

    def rejected(self) -> None:
        with suppress(MvccError):
            self._copy.verify()

    def close(self) -> None:
        self._copy.close()


@contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except MvccError as error:
        raise OSError(str(error)) from error
