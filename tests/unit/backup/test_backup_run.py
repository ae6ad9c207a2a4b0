"""What `backup run` does when the backup's files, an endpoint or its clock fail."""

from __future__ import annotations

import errno
import math
import platform
import subprocess
import sys
import tempfile
import tracemalloc
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.backup.catalog import Catalog
from esker.backup.destination import Directory
from esker.backup.errors import BackupError, DestinationError
from esker.backup.files import epoch_of
from esker.backup.keeper import COMPARISON_ATTEMPTS, Keeper, delete_expired
from esker.backup.live_keys import LiveKeys, side_by_side
from esker.backup.shipper import Shipper
from esker.backup.status import Source, Status
from esker.bbolt.reader import BboltFile
from esker.client import (
    AuthenticationFailed,
    Compacted,
    Error,
    KeyValue,
    NoSpace,
    Unavailable,
    Unimplemented,
    UnsupportedForLearner,
)
from esker.client.transport.codec import decode
from esker.node.api.timeline import Timeline
from esker.protocol.messages import ResponseHeader
from tests.scripts import script
from tests.unit.backup.backup_fixture import START, Backup, at, flip_a_bit

LEARNER, DOWN, PROXY = UnsupportedForLearner("learner"), Unavailable("down"), Unimplemented("404")
PASSWORD = AuthenticationFailed("wrong password")


class Watching(BaseException):
    """Ends the shipper once it has chosen a generation and a member."""


class Cluster:
    """A client of members at revision 60. Each raises its `errors`, and works after that."""

    def __init__(self, **errors: list[Error]) -> None:
        self.endpoints, self._errors = list(errors), errors
        self.settings, self.range = Mock(timeout=1, user="root"), Mock()

    def with_options(self, **_: object) -> Cluster:
        return self

    def at(self, endpoint: str) -> Any:
        def call(*_: object) -> Any:
            if self._errors[endpoint]:
                raise self._errors[endpoint].pop(0)
            header = Mock(ResponseHeader, cluster_id=0xABC, member_id=1, revision=60, raft_term=1)
            return Mock(header=header, leader=2, errors=[], isLearner=False)

        watch = Mock(side_effect=Watching(endpoint))
        return MagicMock(call=call, get=call, range=self.range, open=watch, endpoints=[endpoint])


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Backup:
    monkeypatch.setattr("esker.backup.shipper.time.sleep", Mock())
    monkeypatch.setattr("esker.backup.continuity.read_gauge", Mock(side_effect=DOWN))
    return Backup(tmp_path / "backup")


Fault = Callable[[Path, pytest.MonkeyPatch], None]


def throttled(_: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Directory, "read", Mock(side_effect=DestinationError("SlowDown")))


def full_tmpdir(_: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "TemporaryFile", Mock(side_effect=OSError(errno.ENOSPC, "full")))


def damaged(snapshot: Path, _: pytest.MonkeyPatch) -> None:
    flip_a_bit(snapshot)


def missing(snapshot: Path, _: pytest.MonkeyPatch) -> None:
    next(snapshot.parent.parent.glob("changes/*")).unlink()


@pytest.mark.parametrize(
    ("fault", "patience", "is_replaced"),
    [
        (throttled, 1000, False),
        (throttled, 0, True),
        (full_tmpdir, 0, False),
        (damaged, 1000, True),
        (missing, 1000, True),
    ],
)
def test_a_snapshot_that_cannot_be_compared(
    backup: Backup, fault: Fault, patience: int, is_replaced: bool, monkeypatch
) -> None:
    """It is not stored, since it would make the older files expire."""
    new = backup.add_snapshot(60)
    snapshot = BboltFile(
        BytesIO(zstandard.ZstdDecompressor().stream_reader(new.read_bytes()).read())
    )
    new.unlink(), backup.add_changes(1, 60)
    fault(backup.add_snapshot(1), monkeypatch)
    monkeypatch.setattr("esker.backup.status.PATIENCE_SECONDS", patience)
    status = Status()
    keeper = Keeper(Mock(), Directory(str(backup.path)), status, interval=1, retention=1)
    for _ in range(COMPARISON_ATTEMPTS):
        with pytest.raises((BackupError, OSError)):
            keeper._check_follows(Source(backup.generation, "a"), snapshot, 60)
    assert not status.doubts
    assert (backup.generation in status.damaged) == is_replaced


@pytest.mark.parametrize("anchor", [None, b"anchor"])
@pytest.mark.parametrize(
    ("fault", "is_replaced"), [(throttled, True), (full_tmpdir, False), (damaged, True)]
)
def test_a_cluster_that_cannot_be_compared_stays_in_its_epoch(
    backup: Backup, fault: Fault, is_replaced: bool, anchor: bytes | None, monkeypatch
) -> None:
    backup.add_changes(1, 60, anchor=anchor)
    fault(backup.add_snapshot(1), monkeypatch)
    monkeypatch.setattr("esker.backup.status.PATIENCE_SECONDS", 0.05)
    shipper = new_shipper(backup, Cluster(a=[]))
    with pytest.raises(Watching):
        shipper.run()
    assert shipper._chain and epoch_of(shipper._chain.generation) == epoch_of(backup.generation)
    assert (shipper._chain.generation != backup.generation) == is_replaced


def test_a_brief_failure_does_not_hide_an_empty_cluster(backup: Backup, monkeypatch) -> None:
    backup.add_changes(1, 60, anchor=b"anchor"), backup.add_snapshot(1)
    compare = Mock(side_effect=[OSError("full"), DestinationError("SlowDown"), "it is empty"])
    monkeypatch.setattr("esker.backup.shipper.find_discontinuity", compare)
    shipper = new_shipper(backup, Cluster(a=[]))
    with pytest.raises(Watching):
        shipper.run()
    assert shipper._chain and epoch_of(shipper._chain.generation).number == 1


@pytest.mark.parametrize(("start_time", "epoch"), [(DOWN, 0), (0, 0), (math.inf, 1)])
def test_a_restart_counts_only_if_a_member_reports_it(
    backup: Backup, start_time: object, epoch: int, monkeypatch
) -> None:
    """The key that was written last has gone in a gap."""
    backup.add_snapshot(60)
    pairs = [decode(KeyValue, message) for _, message in sorted(backup.state(60).items())]
    listed = MagicMock(revision=60, __iter__=lambda _: (p for p in pairs if p.mod_revision < 60))
    client = Cluster(a=[])
    client.range = Mock(side_effect=[Compacted("compacted"), listed])
    monkeypatch.setattr("esker.backup.continuity.read_gauge", Mock(side_effect=[start_time]))
    shipper = new_shipper(backup, client)
    with pytest.raises(Watching):
        shipper.run()
    assert shipper._chain and epoch_of(shipper._chain.generation).number == epoch


def new_shipper(backup: Backup, client: Any) -> Shipper:
    return Shipper(client, Directory(str(backup.path)), Status())


@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [
        (LEARNER, [], Watching),
        (PROXY, [], Watching),
        (LEARNER, [DOWN, DOWN], Watching),
        (LEARNER, [LEARNER], UnsupportedForLearner),
        (LEARNER, [PASSWORD], AuthenticationFailed),
        (PASSWORD, [DOWN], AuthenticationFailed),
    ],
)
def test_which_errors_end_the_start(
    backup: Backup, first: Error, second: list[Error], outcome: type[BaseException]
) -> None:
    with pytest.raises(outcome):
        new_shipper(backup, Cluster(a=[first] * 9, b=second)).run()


@pytest.mark.parametrize("status_errors", [[LEARNER] * 9, [PROXY] * 9, []])
def test_a_snapshot_comes_from_a_member_that_can_serve_it(
    backup: Backup, status_errors: list[Error], monkeypatch
) -> None:
    def download_to(member: Any, file: BytesIO) -> None:
        file.write(member.endpoints[0].encode())
        if member.endpoints == ["a"]:
            raise NoSpace("no room for a copy")

    monkeypatch.setattr("esker.backup.keeper.download_to", download_to)
    client: Any = Cluster(a=status_errors, b=[])
    keeper, file = Keeper(client, Mock(), Status(), interval=1, retention=1), BytesIO()
    keeper._download(Source(backup.generation, "b"), file)
    assert file.getvalue() == b"b"


# -- the external sort that lets a backup compare and restore more keys than fit in memory


logs = st.lists(st.tuples(st.sampled_from([b"a", b"ab", b"b", b"c"]), st.none() | st.binary()))


@settings(max_examples=50, deadline=None)
@given(logs, logs, st.integers(1, 2000))
def test_two_logs_join_like_dicts(one, other, run_bytes: int) -> None:
    left, right = dict(one), dict(other)
    rows = [(key, left.get(key), right.get(key)) for key in sorted(left | right)]
    with tempfile.TemporaryFile() as spool, patch("esker.backup.live_keys.RUN_BYTES", run_bytes):
        joined = side_by_side(LiveKeys(spool, one), LiveKeys(spool, other))
        assert list(joined) == [row for row in rows if row[1:] != (None, None)]


def test_the_keys_are_not_held_in_memory() -> None:
    changes = ((b"%1000d" % number, b"") for number in range(5000))
    with tempfile.TemporaryFile() as spool, patch("esker.backup.live_keys.RUN_BYTES", 500_000):
        tracemalloc.start()
        try:
            assert sum(1 for _ in LiveKeys(spool, changes)) == 5000
            assert tracemalloc.get_traced_memory()[1] < 2_500_000
        finally:
            tracemalloc.stop()


def allocate_in_a_thread() -> None:
    import ctypes
    import threading

    from esker.node.runtime.interpreter import tune_heap

    tune_heap()
    thread = threading.Thread(target=bytearray, args=[10_000])
    thread.start()
    thread.join()
    ctypes.CDLL(None).malloc_stats()


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have no arenas")
def test_threads_get_no_heap_of_their_own() -> None:
    done = subprocess.run(
        [sys.executable, "-c", script(allocate_in_a_thread)], capture_output=True, check=True
    )
    assert done.stderr.count(b"Arena") == 1


# -- the backup's clock


def ship(backup: Backup, rounds: list[tuple[float, float, int]], monkeypatch, fast=0) -> None:
    """Continue a backup. A round has the seconds that have passed, the clock's error, and the
    cluster's revision, or 0 if it only resumes. Before the first one, the clock is `fast`.
    """
    clock = Mock(monotonic=Mock(return_value=0), time=Mock(return_value=START + fast))
    monkeypatch.setattr("esker.backup.shipper.time", clock)
    shipper, chain = new_shipper(backup, Cluster(a=[])), None
    for seconds, error, revision in rounds:
        clock.monotonic.return_value = seconds
        clock.time.return_value = START + seconds + error
        chain = chain or shipper._resume(Catalog.read(str(backup.path)).generations[-1])
        assert chain
        if not revision:
            continue
        pending = chain.pending
        pending.changes = [backup.change(each + 1) for each in range(pending.last, revision)]
        pending.last = revision
        shipper._seal(chain, revision, clock.time())
        shipper._upload()


@pytest.mark.parametrize("step", [3, 15, 3600])
@pytest.mark.parametrize("written_at", [68, 69, 85])
def test_a_clock_that_steps_back_while_the_cluster_is_idle(
    backup: Backup, step: int, written_at: int, monkeypatch
) -> None:
    backup.fill()
    rounds = [(n, -step * (n >= 68), 60 + (n >= written_at)) for n in range(61, 110)]
    ship(backup, rounds, monkeypatch)
    catalog = Catalog.read(str(backup.path))
    for seconds in range(61, 68):
        assert catalog.locate(at(seconds)).revision == 60
        assert Timeline(catalog.times()).at(START + seconds)[1] == 60
    if step < 20:
        assert catalog.locate(at(100 - step - 5)).revision == 61


def test_a_clock_that_is_corrected_before_the_first_file(backup: Backup, monkeypatch) -> None:
    backup.fill()
    ship(backup, [(n, 0, n) for n in range(62, 100)], monkeypatch, fast=8 * 3600)
    assert Catalog.read(str(backup.path)).locate(at(80)).revision == 80


def test_a_clock_that_steps_back_before_the_first_file(backup: Backup, monkeypatch) -> None:
    backup.fill()
    ship(backup, [(65, 0, 0), *((n, -15, n - 5) for n in range(66, 100))], monkeypatch)
    assert Catalog.read(str(backup.path)).locate(at(62)).revision == 60


def test_a_clock_that_steps_back_during_a_restart(backup: Backup, monkeypatch) -> None:
    backup.fill()
    ship(backup, [(n, -15, n) for n in range(70, 100)], monkeypatch)
    assert Catalog.read(str(backup.path)).locate(at(65)).revision == 60


@pytest.mark.parametrize("has_anchor", [False, True])
def test_an_idle_backup_continues_after_its_changes_have_expired(
    backup: Backup, has_anchor: bool, monkeypatch
) -> None:
    monkeypatch.setattr("esker.backup.shipper.find_discontinuity", Mock(return_value=""))
    backup.add_changes(60, 60, delay=-5, anchor=b"anchor" if has_anchor else None)
    backup.add_snapshot(60)
    delete_expired(Directory(str(backup.path)), backup.generation, START + 100)
    shipper = new_shipper(backup, Cluster(a=[]))
    with pytest.raises(Watching):
        shipper.run()
    assert shipper._chain and shipper._chain.generation == backup.generation
