"""The WAL against an in-memory list, under lost writes, torn writes, bit flips and power loss."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.wal.replay import CorruptWal, WalState
from esker.raft.wal.wal import Wal
from tests.examples import examples
from tests.faulty_disk import FaultyDisk, PowerCut
from tests.wal_check import verify

PATH = "/member/wal"
SEGMENT_BYTES = 4096
METADATA = b"member 1 of cluster 2"


def new_disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_dir("/member")
    disk.sync_dir("/")
    return disk


def create(disk: FaultyDisk) -> Wal:
    return Wal.create(disk, PATH, METADATA, segment_bytes=SEGMENT_BYTES, reserve_bytes=512)


def reopen(disk: FaultyDisk) -> tuple[Wal, WalState]:
    return Wal.open(disk, PATH, segment_bytes=SEGMENT_BYTES, reserve_bytes=512)


class LogModel:
    """The expected contents of a log. A change returns a new object."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.snapshot = Snapshot()
        self.entries: list[Entry] = []

    @property
    def last(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot.index

    @property
    def last_term(self) -> int:
        return self.entries[-1].term if self.entries else self.snapshot.term

    def after(self, jobs: Sequence[WalJob]) -> list[LogModel]:
        """The states that a power loss may leave while `jobs` are written as one batch.

        The last state contains all jobs. The batch's final hard state is written last, so a
        snapshot that depends on it, and any entries after that snapshot, only count from that point
        on.
        """
        model = copy(self)
        states = []
        held = False
        for job in jobs:
            if job.snapshot is not None:
                model._take_snapshot(job.snapshot)
                held = held or job.snapshot.index > self.hard_state.commit
                states += [] if held else [copy(model)]
            if job.entries:
                first = job.entries[0].index
                kept = [entry for entry in model.entries if entry.index < first]
                model.entries = kept + list(job.entries)
                states += [] if held else [copy(model)]
        hard_states = [job.hard_state for job in jobs if job.hard_state is not None]
        if hard_states:
            model.hard_state = hard_states[-1]
        return [*states, model]

    def _take_snapshot(self, snapshot: Snapshot) -> None:
        terms = {entry.index: entry.term for entry in self.entries}
        same = terms.get(snapshot.index) == snapshot.term
        kept = [entry for entry in self.entries if same and entry.index > snapshot.index]
        if snapshot.index > self.snapshot.index:
            self.entries, self.snapshot = kept, snapshot

    def state(self) -> WalState:
        hard_state = self.hard_state
        if self.last_term > hard_state.term:
            hard_state = HardState(self.last_term, 0, hard_state.commit)
        return WalState(METADATA, hard_state, self.snapshot, self.entries)


def run(wal: Wal, model: LogModel, job: WalJob, *, sync: bool) -> LogModel:
    wal.append_jobs([job], sync=sync)
    return model.after([job])[-1]


def value(random: Random, size_max: int) -> bytes:
    """Bytes with long runs of zeros, which look like sectors that were never written."""
    size = random.randrange(size_max + 1)
    return random.choice((bytes(size), random.randbytes(size), b"\0" * 30 + b"x" * size))


def random_job(random: Random, model: LogModel, size_max: int = 1500) -> WalJob:
    """A random follower job: new entries, overwritten entries, a commit, a vote, or a snapshot."""
    term, vote, commit = model.hard_state.term, model.hard_state.vote, model.hard_state.commit
    term = max(term, model.last_term)
    kind = random.choice(
        ("append", "append", "append", "overwrite", "commit", "vote", "checkpoint", "install")
    )
    snapshot = None
    entries: list[Entry] = []
    first = model.last + 1
    if kind == "overwrite":
        term += 1
        first = random.randint(commit + 1, model.last + 1)
    if kind in ("append", "overwrite"):
        entries = [
            Entry(term, index, random.randrange(2), value(random, size_max))
            for index in range(first, first + random.randint(1, 4))
        ]
    elif kind == "commit":
        commit = random.randint(commit, model.last)
    elif kind == "vote":
        term, vote = term + 1, random.randrange(1, 4)
    elif kind == "checkpoint" and commit > model.snapshot.index:
        index = random.randint(model.snapshot.index + 1, commit)
        terms = {entry.index: entry.term for entry in model.entries}
        snapshot = Snapshot(index, terms[index], ConfState((1, 2, 3)))
    elif kind == "install":
        term += 1
        commit += random.randint(1, 9)
        snapshot = Snapshot(commit, term, ConfState((1, 2), (3,)))
        entries = [Entry(term, commit + 1, 0, b"behind")] if random.random() < 0.5 else []
    hard_state = HardState(term, vote, commit)
    return WalJob(hard_state if random.random() < 0.7 or snapshot else None, entries, snapshot)


class WalMachine(RuleBasedStateMachine):
    """Appends, reopens and loses power. `possible` holds the states that power loss may leave."""

    @initialize(seed=st.integers(0, 2**32))
    def start(self, seed: int) -> None:
        self.random = Random(seed)
        self.size_max = self.random.choice((50, 700, 1500))
        self.disk = new_disk()
        self.wal = create(self.disk)
        self.model = LogModel()
        self.possible = [self.model]

    @rule(sync=st.booleans(), count=st.integers(1, 3))
    def append(self, sync: bool, count: int) -> None:
        jobs: list[WalJob] = []
        latest = self.model
        for _ in range(count):
            jobs.append(random_job(self.random, latest, self.size_max))
            latest = self.model.after(jobs)[-1]
        self.wal.append_jobs(jobs, sync=sync)
        self.possible = [latest] if sync else self.possible + self.model.after(jobs)
        self.model = latest

    @rule()
    def prepare(self) -> None:
        self.wal.prepare()

    @rule(back=st.integers(0, 3))
    def release(self, back: int) -> None:
        self.wal.release(max(0, self.model.snapshot.index - back))

    @rule()
    def close_and_reopen(self) -> None:
        self.wal.close()
        assert verify(self.disk, PATH) == []
        self.wal, state = reopen(self.disk)
        assert state == self.model.state()
        self.possible = [self.model]

    @rule()
    def lose_power(self) -> None:
        self.disk.crash(self.random)
        self.wal, state = reopen(self.disk)
        matching = [model for model in self.possible if model.state() == state]
        assert matching, state
        # Two logs may read the same with and without a raised term; the disk has the raised one.
        self.model = matching[0]
        self.possible = [self.model]

    @rule()
    def open_twice(self) -> None:
        self.wal.close()
        self.wal, first = reopen(self.disk)
        self.wal.close()
        self.wal, second = reopen(self.disk)
        assert first == second
        self.possible = [self.model]


TestWalMachine = WalMachine.TestCase
TestWalMachine.settings = settings(max_examples=examples(40), stateful_step_count=40, deadline=None)


SMALL_LOG = (
    WalJob(HardState(1, 1, 0), [Entry(1, 1, 0, b"one"), Entry(1, 2, 0, bytes(600))]),
    WalJob(HardState(1, 1, 2)),
    WalJob(None, [Entry(1, 3, 0, b"three" * 100)], Snapshot(2, 1, ConfState((1,)))),
    WalJob(HardState(2, 3, 3), [Entry(2, 4, 0, b"")]),
)


def small_log() -> tuple[FaultyDisk, str, list[tuple[int, LogModel]]]:
    """A single-segment log: its disk, its file, and the end offset and state after each sync."""
    disk = new_disk()
    wal = create(disk)
    model = LogModel()
    path = f"{PATH}/{next(name for name in disk.list(PATH) if name.endswith('.wal'))}"
    states = [(used(disk, path), model)]
    for job in SMALL_LOG:
        model = run(wal, model, job, sync=True)
        states.append((used(disk, path), model))
    wal.close()
    return disk, path, states


def used(disk: FaultyDisk, path: str) -> int:
    return len(disk.read(path).rstrip(b"\0"))


@pytest.mark.parametrize("how", ["cut", "zeroed"])
def test_a_lost_tail_leaves_the_earlier_appends(how: str) -> None:
    disk, path, states = small_log()
    data = disk.read(path)
    for size in range(states[0][0], states[-1][0]):
        rest = bytes(len(data) - size) if how == "zeroed" else b""
        disk.replace(path, data[:size] + rest)
        wal, state = reopen(disk)
        wal.close()
        whole = max(number for number, (end, _) in enumerate(states) if end <= size)
        before = states[whole][1]
        possible = [before, *before.after([SMALL_LOG[whole]])]
        assert state in [model.state() for model in possible], f"from byte {size} on"
        assert disk.size(path) == SEGMENT_BYTES
        assert verify(disk, PATH) == [], "the tail is gone for good"


def test_a_flipped_bit_is_rejected_with_file_and_offset_or_cuts_the_last_append() -> None:
    disk, path, states = small_log()
    data = disk.read(path)
    last_append = states[-2][0]
    for offset in range(states[-1][0]):
        disk.replace(path, data)
        disk.flip(path, offset, offset % 8)
        try:
            wal, state = reopen(disk)
        except CorruptWal as error:
            assert error.file == path
            assert 0 <= error.offset <= offset
            assert verify(disk, PATH) == [str(error)]
            continue
        wal.close()
        # Such damage looks like a torn write of the last append. Later records prove that earlier
        # appends were synced.
        assert offset >= last_append, f"offset {offset} was read as {state}"
        assert state.entries[:1] == states[-2][1].entries


@given(offset=st.integers(0, SEGMENT_BYTES // 8 - 1), word=st.binary(min_size=8, max_size=8))
@settings(max_examples=examples(150), deadline=None)
def test_length_fields_are_not_trusted(offset: int, word: bytes) -> None:
    disk, path, states = small_log()
    data = disk.read(path)
    at = offset * 8
    disk.replace(path, data[:at] + word + data[at + 8 :])
    try:
        wal, state = reopen(disk)
    except CorruptWal as error:
        assert error.file == path
        return
    wal.close()
    # Entries 1 and 2 come before a snapshot marker, if there is one. The remaining entries are
    # always a valid prefix.
    final = states[-1][1].entries
    assert all(entry in final or entry.index <= 2 for entry in state.entries)


def life(disk: FaultyDisk, acknowledged: list[LogModel], possible: list[LogModel]) -> None:
    """Take a log through power losses, a release, a reopen and an overwrite, recording each state
    along the way.
    """
    wal = create(disk)
    random = Random(7)
    for number in range(24):
        model = possible[-1]
        job = random_job(random, model)
        possible.extend(model.after([job]))
        wal.append_jobs([job], sync=number % 3 > 0)
        if number % 3:
            acknowledged[:] = [possible[-1]]
            possible[:] = [possible[-1]]
        if number % 5 == 0:
            wal.prepare()
        if number % 7 == 0:
            wal.release(possible[-1].snapshot.index)
        if number == 15:
            wal.close()
            wal, _ = reopen(disk)


def operations_of_a_life() -> int:
    disk = new_disk()
    life(disk, [], [LogModel()])
    return disk.operations


@pytest.mark.parametrize("seed", [None, 1, 2])
def test_a_power_cut_at_any_operation_keeps_acknowledged_data(seed: int | None) -> None:
    total = operations_of_a_life()
    for cut_at in range(new_disk().operations, total):
        disk = new_disk()
        disk.cut_at = cut_at
        acknowledged: list[LogModel] = []
        possible = [LogModel()]
        with pytest.raises(PowerCut):
            life(disk, acknowledged, possible)
        disk.crash(Random(seed + 10 * cut_at) if seed is not None else None)
        if not disk.exists(PATH):
            assert not acknowledged
            create(disk).close()
            continue
        wal, state = reopen(disk)
        wal.close()
        assert state in [model.state() for model in possible], f"power cut at {cut_at}"
        assert reopen(disk)[1] == state
