"""Damages the files of one of three members, restarts it with unchanged flags, and watches.

    python -m tests.cluster.storage_faults [ETCD]

prints the figures in docs/benchmark.md. ETCD is an etcd executable that gets the same faults.
"""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.chaos import disks
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError
from tests.waiting import Overdue, wait_until

BLOCK_BYTES = 4096
WRITES = {b"account/%03d" % n: b"BALANCE=1%03d" % n + b"." * 300 for n in range(80)}
OLDER_WRITES = 20
"""The older copy of a directory has this many of the writes."""
KEY = b"account/040"
GOAL_SECONDS = 30.0


def database(member: Member) -> Path:
    of_etcd = member.data_dir / "member" / "snap" / "db"
    return of_etcd if of_etcd.exists() else disks.database(member.data_dir)


def log_directory(member: Member) -> Path:
    return Path(member.flags.get("wal-dir", member.data_dir / "member")) / "wal"


def segment(member: Member) -> Path:
    return max(log_directory(member).glob("*.wal"))


def _offsets(path: Path, text: bytes) -> list[int]:
    """Where `text` is in a file. A database also has stale copies, in its free pages."""
    found = [match.start() for match in re.finditer(re.escape(text), path.read_bytes())]
    assert found, f"{text!r} is not in {path}"
    return found


def _flip(path: Path, text: bytes) -> Path:
    """Turn the digit after the first eight bytes of `text` from 0 into 8, or from 1 into 9."""
    for offset in _offsets(path, text):
        disks.flip(path, offset + 8, bit=3)
    return path


def _zero(path: Path, offsets: list[int]) -> Path:
    with path.open("r+b") as file:
        for offset in offsets:
            file.seek(offset)
            file.write(bytes(BLOCK_BYTES))
    return path


def _zero_block(path: Path) -> Path:
    return _zero(path, [offset - offset % BLOCK_BYTES for offset in _offsets(path, KEY)])


def _zero_tail(path: Path) -> Path:
    _zero(path, [disks.end_of_data(path) - BLOCK_BYTES])
    return path.parent


def _truncate(path: Path) -> Path:
    path.write_bytes(path.read_bytes()[: disks.end_of_data(path) // 2])
    return path


def _delete(path: Path) -> Path:
    (shutil.rmtree if path.is_dir() else Path.unlink)(path)
    return path


def _roll_back(member: Member) -> Path:
    (member.directory / "older").rename(_delete(member.data_dir))
    return member.data_dir


WIPED, OLDER = "wiped directory", "older copy of the directory"
FAULTS: dict[str, Callable[[Member], Path]] = {
    "flipped bit in a value": lambda member: _flip(database(member), WRITES[KEY]),
    "flipped bit in a key": lambda member: _flip(database(member), KEY),
    "flipped bit in the log": lambda member: _flip(segment(member), WRITES[KEY]),
    "zeroed block in the database": lambda member: _zero_block(database(member)),
    "zeroed block in the log": lambda member: _zero_block(segment(member)),
    "zeroed tail of the log": lambda member: _zero_tail(segment(member)),
    "truncated database": lambda member: _truncate(database(member)),
    "deleted database": lambda member: _delete(database(member)),
    "deleted log": lambda member: _delete(log_directory(member)),
    WIPED: lambda member: _delete(member.data_dir),
    OLDER: _roll_back,
}
"""Each damages a stopped member, and returns the path that an error should name."""


def write(member: Member, fault: str) -> None:
    """Make all WRITES through `member`, and wait until they are in its database file."""

    def stored(count: int) -> bool:
        return list(WRITES.values())[count - 1] in database(member).read_bytes()

    for count, (key, value) in enumerate(WRITES.items(), 1):
        member.client.put(key, value)
        if count == OLDER_WRITES and fault == OLDER:
            wait_until("the first writes are stored", lambda: stored(OLDER_WRITES))
            with member.paused():
                shutil.copytree(member.data_dir, member.directory / "older")
    wait_until("all writes are stored", lambda: stored(len(WRITES)))


def fatal_error(member: Member) -> str:
    """Start `member`, expect it to exit with code 1, and return the error that it logs."""
    before = len(member.log())
    member.start()
    code, log = member.wait_exit(60), member.log()[before:]
    assert code == 1 and "Traceback" not in log, (code, log)
    lines = [line for line in log.splitlines() if "level=fatal" in line or line[:6] == "esker:"]
    assert lines, log
    return "\n".join(lines)


def read(member: Member, *, serializable: bool = False) -> dict[bytes, bytes]:
    found = member.client.prefix(b"account/", serializable=serializable)
    return {row.key: row.value for row in found.kvs}


def all_vote(cluster: Cluster) -> bool:
    """Whether every member serves linearizable reads, and is a voter in everybody's view."""
    ids = {member.id for member in cluster}
    return all(
        member.client.healthy()
        and {int(each["ID"]) for each in member.client.members() if "isLearner" not in each} == ids
        for member in cluster
    )


class Outcome(NamedTuple):
    """`seconds` passed from the restart until all members voted again; None if they never did."""

    seconds: float | None
    has_exited: bool
    wrong_reads: int

    def __str__(self) -> str:
        if self.wrong_reads:
            return "**serves wrong data**"
        if self.seconds is None:
            return "exits" if self.has_exited else "does not recover"
        return f"{self.seconds:.1f} s"


def restart(cluster: Cluster, victim: Member, fault: str, seconds: float) -> Outcome:
    """Start `victim`, and keep reading from all members until they vote again or it exits."""
    # A serializable read may be stale, but only as stale as the directory that was rolled back.
    writes = list(WRITES.items())
    oldest = OLDER_WRITES if fault == OLDER else len(writes)
    stale = [dict(writes[:count]) for count in range(oldest, len(writes) + 1)]
    wrong = 0

    def is_over() -> bool:
        nonlocal wrong
        with suppress(*NO_RESPONSE, ApiError):
            wrong += read(victim, serializable=True) not in stale
        for member in cluster.running():
            wrong += read(member) != WRITES
        return not victim.running or all_vote(cluster)

    started = time.monotonic()
    victim.allowed_exits.add(1)
    victim.start()
    with suppress(Overdue):
        wait_until("it recovers or exits", is_over, seconds)
        if victim.running:
            return Outcome(time.monotonic() - started, False, wrong)
    return Outcome(None, not victim.running, wrong)


def crash(cluster: Cluster, role: str, fault: str) -> Member:
    """Start the cluster, make all WRITES, and kill the leader or a follower."""
    cluster.start()
    victim = cluster.wait_leader() if role == "leader" else cluster.followers()[0]
    write(victim, fault)
    victim.kill()
    return victim


def _measure(command: tuple[str, ...], role: str, fault: str) -> Outcome:
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root)) as cluster:
        for member in cluster:
            member.command = command
        victim = crash(cluster, role, fault)
        victim.allowed_exits.add(2)  # etcd panics.
        FAULTS[fault](victim)
        return restart(cluster, victim, fault, GOAL_SECONDS)


def main() -> None:
    programs = {"esker": Member.command}
    if sys.argv[1:]:
        programs["etcd"] = (sys.argv[1],)
    columns = [(program, role) for program in programs for role in ("follower", "leader")]
    print("| fault |", " | ".join(map(", ".join, columns)), "|")
    print("| --- " * (1 + len(columns)) + "|")
    for fault in FAULTS:
        outcomes = (str(_measure(programs[program], role, fault)) for program, role in columns)
        print(f"| {fault} |", " | ".join(outcomes), "|", flush=True)


if __name__ == "__main__":
    main()
