"""A snapshot file as the console's source: a member's store over a private copy, without Raft."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import lmdb

from esker.analyzer.analysis import analyze
from esker.analyzer.report_json import json_of
from esker.analyzer.source import SourceError, open_source
from esker.ctl.errors import UNIMPLEMENTED, CallError
from esker.ctl.options import fail
from esker.ctl.progress import counting, waiting
from esker.ctl.snapshot import check_digest
from esker.ctl.transport import OpenCall
from esker.ctl.ui.source import About, Handler, Message, Reports, decoded
from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision, MvccError
from esker.mvcc.steps import Steps, finish
from esker.mvcc.store import Store
from esker.node.api.messages import RangeRequest, RangeResponse, TxnRequest, TxnResponse
from esker.node.api.status import status_of
from esker.node.apply.txn import is_read_only, range_steps, read_txn_steps
from esker.node.codec.json_codec import JsonCodec
from esker.node.storage.etcd_files.convert import ConversionError
from esker.node.storage.restore import copy_database, open_copy

_CODEC = JsonCodec(cluster_id=0, member_id=0, term=lambda: 0)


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
            with open_source(path), counting("copy", in_bytes=True) as progress:
                copy_database(path, copy, 0, progress.advance)
            self._backend = open_copy(copy)
            self._store = store = Store(self._backend)
            with waiting("Indexing the keys"):
                for _ in store.restore():
                    pass
        except (SourceError, ConversionError, CorruptionError) as error:
            fail(str(error))
        except (MvccError, lmdb.Error, OSError) as error:
            fail(f"cannot open a copy of {path} in {scratch}: {error}")
        name = os.path.basename(path)
        self.about = About("file", name, revision=store.current_rev, compacted=store.compact_rev)
        reports = Reports(lambda prefix, _, progress: json_of(analyze(path, prefix, progress)))
        self.handlers: dict[str, Handler] = {
            "kv/range": partial(_read, RangeRequest, RangeResponse, self._range),
            "kv/txn": partial(_read, TxnRequest, TxnResponse, self._txn),
            "maintenance/space": reports.space,
        }

    def _range(self, request: RangeRequest) -> Steps[RangeResponse]:
        return range_steps(self._store.view(), request)

    def _txn(self, request: TxnRequest) -> Steps[TxnResponse]:
        if not is_read_only(request):
            raise CallError("a snapshot is read-only", UNIMPLEMENTED)
        return read_txn_steps(self._store, request)

    def watch(self, request: Message) -> OpenCall:
        raise CallError("a snapshot never changes", UNIMPLEMENTED)

    def close(self) -> None:
        self._backend.close()


async def _read(
    request: type, response: type, steps: Callable[[Any], Steps[Any]], body: Message
) -> Message:
    try:
        result = finish(steps(decoded(request, body)))
    except (Compacted, FutureRevision) as error:
        status = status_of(error)
        raise CallError(status.text, status.code) from error
    return dict(json.loads(_CODEC.encoder(response)(result)))
