"""`eskerctl audit` against the store's own history, after random requests to three members."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import esker
from esker.ctl.audit.answer import answer_for
from esker.ctl.audit.history import Change
from esker.ctl.audit.lines import Line, read_lines
from tests.baseline.release import check_out
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError, b64
from tests.waiting import wait_until

SEED = int(os.environ.get("ESKER_SEED") or 1)
LONG = b"a/" + b"k" * 2000
KEYS = (
    b"a",
    b"a/1",
    b"a/2",
    b"a\\x00",
    b"a\0",
    b"a\xff'\"",
    "aé".encode(),
    b"b",
    LONG,
    LONG + b"2",
)
ENDS = (b"", b"", b"\0", b"a0", b"b", b"a\xff", LONG + b"1")
LEASES = (1, 2, 3)
EXPIRY = "expiry"


class Truth(NamedTuple):
    """`by` is the member that took the call, or EXPIRY."""

    revision: int
    action: str
    by: str


class Workload:
    """Sends one request at a time, so each new revision is that request's."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, random.Random(SEED)
        self._authors = {1: ""}

    def run(self, requests: int) -> None:
        for _ in range(requests):
            self._send(*self._request())

    def let_a_lease_expire(self) -> None:
        self._send("lease/grant", {"ID": 9, "TTL": 3})
        puts = [{"request_put": {"key": b64(key), "lease": 9}} for key in KEYS[1:4]]
        self._send("kv/txn", {"success": puts})
        revision, client = max(self._authors), self._cluster.running()[0].client
        wait_until("it expires", lambda: client.revision() > revision)
        self._authors[revision + 1] = EXPIRY

    def history(self) -> dict[bytes, list[Truth]]:
        found: dict[bytes, dict[int, Truth]] = {key: {} for key in KEYS}
        end = self._cluster[0].client.put(b"end", b"")
        self._authors[end] = self._cluster[0].name
        with (
            esker.connect_blocking(self._cluster[0].client_url) as kv,
            kv.watch("", prefix=True, start_revision=2) as events,
        ):
            for event in events:
                revision, action = event.kv.mod_revision, event.type.name.lower()
                truth = Truth(revision, action, self._authors[revision])
                found.setdefault(event.kv.key, {})[revision] = truth
                if revision == end:
                    break
        return {key: list(changes.values()) for key, changes in found.items()}

    def _send(self, path: str, body: dict[str, Any]) -> None:
        member = self._random.choice(self._cluster.running())
        with suppress(ApiError):
            member.client.call(path, body)
        for revision in range(len(self._authors) + 1, member.client.revision() + 1):
            self._authors[revision] = member.name

    def _request(self) -> tuple[str, dict[str, Any]]:
        lease = self._random.choice(LEASES)
        name = b"lock%d" % lease  # A name for each lease, so that no call waits.
        return self._random.choice(
            [
                *[("kv/put", self._put()), ("kv/txn", self._txn())] * 4,
                *[("kv/deleterange", self._delete()), ("lease/grant", {"ID": lease, "TTL": 600})]
                * 2,
                ("lease/revoke", {"ID": lease}),
                ("lock/lock", {"name": b64(name), "lease": lease}),
                ("lock/unlock", {"key": b64(b"%b/%x" % (name, lease))}),
                ("election/campaign", {"name": b64(name), "lease": lease, "value": b64(name)}),
            ]
        )

    def _key(self) -> dict[str, Any]:
        return {"key": b64(self._random.choice(KEYS))}

    def _put(self) -> dict[str, Any]:
        return self._key() | {"lease": self._random.choice((0, 0, 0, *LEASES))}

    def _delete(self) -> dict[str, Any]:
        return self._key() | {"range_end": b64(self._random.choice(ENDS))}

    def _txn(self, depth: int = 0) -> dict[str, Any]:
        def operations() -> Iterator[dict[str, Any]]:
            for _ in range(self._random.randrange(4)):
                yield self._random.choice(
                    [{"request_put": self._put()}, {"request_delete_range": self._delete()}]
                    + ([] if depth else [{"request_txn": self._txn(1)}])
                )

        exists = self._key() | {"target": "VERSION", "result": "GREATER", "version": 0}
        return {"compare": [exists], "success": [*operations()], "failure": [*operations()]}


def log_of(member: Member) -> Path:
    return member.log_path.with_suffix(".audit")


def lines_of(*members: Member) -> list[Line]:
    lines: list[Line] = []
    for member in members:
        with log_of(member).open("rb") as file:
            lines += read_lines(file)
    return lines


def as_truth(change: Change) -> Truth:
    return Truth(
        change.revision, change.action, EXPIRY if change.cause == EXPIRY else change.member
    )


def record(cluster: Cluster, environment: dict[str, str]) -> dict[bytes, list[Truth]]:
    """A follower is stopped for a while, and later replays what it has missed."""
    for member in cluster:
        member.flags["audit-log"] = str(log_of(member))
        member.start(environment=environment)
    cluster.wait_healthy()
    workload = Workload(cluster)
    workload.run(150)
    follower = cluster.followers()[0]
    follower.stop()
    workload.let_a_lease_expire()
    workload.run(100)
    follower.start(environment=environment)
    cluster.wait_healthy()
    workload.run(150)
    history = workload.history()
    cluster.wait_same_history()
    for member in cluster:
        assert member.stop() == 0
    return history


def samples(lines: list[Line]) -> Iterator[list[Line]]:
    """The logs as of random times, without random lines, and in a random order."""
    draw = random.Random(SEED)
    for _ in range(60):
        until, loss = draw.choice(lines).time, draw.choice((0, 0, 0.02, 0.5))
        kept = [line for line in lines if line.time <= until and draw.random() >= loss]
        yield draw.sample(kept, len(kept))


def known_and_true(
    history: dict[bytes, list[Truth]], lines: list[Line]
) -> Iterator[tuple[Change | None, Truth | None]]:
    """The last change of each key by the logs, if they claim to know, and by the store."""
    for key, changes in history.items():
        if (answer := answer_for(key, lines)) and not answer.doubt:
            earlier = [each for each in changes if each.revision <= answer.revision]
            yield answer.last, earlier[-1] if earlier else None


def test_an_answer_is_right_or_in_doubt(new_cluster: NewCluster) -> None:
    history = record(cluster := new_cluster(), {})
    lines = lines_of(*cluster)
    for key, changes in history.items():
        answer = answer_for(key, lines + lines[:100])
        assert [list(map(as_truth, each)) for each in answer.histories] == [changes], key
        assert not answer.doubt

    for member in cluster:
        for key, changes in history.items():
            is_known = changes[-1].by in (member.name, EXPIRY)
            assert bool(answer_for(key, lines_of(member)).doubt) != is_known

    pairs = [pair for sample in samples(lines) for pair in known_and_true(history, sample)]
    assert len(pairs) > 300
    assert [said and as_truth(said) for said, _ in pairs] == [true for _, true in pairs]


@pytest.mark.compat
def test_an_answer_from_the_last_release_s_log_is_right_or_in_doubt(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    (tmp_path / "release").mkdir()
    history = record(cluster := new_cluster(), check_out(tmp_path / "release"))
    lines = lines_of(*cluster)
    assert not any(line.member for line in lines)
    pairs = [pair for sample in samples(lines) for pair in known_and_true(history, sample)]
    assert len(pairs) > 30
    for said, true in pairs:
        assert (said and said.revision) == (true and true.revision)
        assert said is None or said.action in (true.action, "change")
