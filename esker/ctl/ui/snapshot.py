"""A snapshot file as the console's source: a member's store over a private copy, without Raft."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import lmdb

from esker.analyzer.analysis import analyze
from esker.analyzer.source import open_source
from esker.client import Unimplemented, rpcs
from esker.client.transport.statuses import error_of
from esker.ctl.options import fail
from esker.ctl.progress import TERMINAL
from esker.ctl.ui.source import About, Handler, Reports
from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision, MvccError
from esker.mvcc.steps import Steps, finish
from esker.mvcc.store import Store
from esker.node.apply.txn import is_read_only, range_steps, read_txn_steps
from esker.node.files.etcd_files.convert import ConversionError
from esker.node.files.restore import copy_database, open_copy
from esker.protocol import messages as m
from esker.protocol.status import status_of
from esker.snapshots.files import check_digest


class SnapshotSource:
    """Answers reads from a snapshot in etcd's or esker's format. The file is never written to.

    Create it on the event loop. The constructor fails the command if the file is unusable.
    """

    def __init__(self, path: str, scratch: str) -> None:
        if os.path.isdir(path):
            fail(f"{path} is a directory. Name a snapshot, or member/snap/db of a stopped etcd")
        check_digest(path, required=False)
        copy = os.path.join(scratch, "backend")
        try:
            # Opening rejects a truncated file, which LMDB would read past the end of.
            with open_source(path), TERMINAL.counting("copy", in_bytes=True) as progress:
                copy_database(path, copy, progress.advance)
            self._backend = open_copy(copy)
            self._store = store = Store(self._backend)
            with TERMINAL.waiting("Indexing the keys"):
                for _ in store.restore():
                    pass
        except (ConversionError, CorruptionError) as error:
            fail(str(error))
        except (MvccError, lmdb.Error, OSError) as error:
            fail(f"cannot open a copy of {path} in {scratch}: {error}")
        name = os.path.basename(path)
        self.about = About("file", name, revision=store.current_rev, compacted=store.compact_rev)
        reports = Reports(lambda prefix, _, progress: analyze(path, prefix, progress))
        self.handlers: dict[rpcs.Rpc[Any, Any], Handler] = {
            rpcs.RANGE: partial(_read, self._range),
            rpcs.TXN: partial(_read, self._txn),
            rpcs.SPACE: reports.space,
        }

    def _range(self, request: m.RangeRequest) -> Steps[m.RangeResponse]:
        return range_steps(self._store.view(), request)

    def _txn(self, request: m.TxnRequest) -> Steps[m.TxnResponse]:
        if not is_read_only(request):
            raise Unimplemented("a snapshot is read-only")
        return read_txn_steps(self._store, request)

    async def watch(self, request: m.WatchRequest) -> NoReturn:
        raise Unimplemented("a snapshot never changes")

    def history(self) -> NoReturn:
        raise Unimplemented("a snapshot has no history of metrics")

    def close(self) -> None:
        self._backend.close()


async def _read(steps: Callable[[Any], Steps[Any]], request: object) -> Any:
    try:
        return finish(steps(request))
    except (Compacted, FutureRevision) as error:
        status = status_of(error)
        raise error_of(status.code, status.text) from error
