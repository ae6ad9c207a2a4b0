"""Ten thousand Kubernetes Service objects and their history survive every kind of crash.

Concurrent writers record the revision of each write. Every member must then return exactly those
values, at the latest revision and at older ones.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, NamedTuple

import pytest

from tests.cluster import services
from tests.cluster.client import ApiError, Client, b64
from tests.cluster.harness import Cluster, Member

SERVICES = 10_000
UPDATES = 3
TOGETHER = 10
"""The number of objects that one transaction writes."""
WRITERS = 6
OLD_REVISIONS = 4

pytestmark = pytest.mark.timeout(900)


service = cache(services.service)


class Version(NamedTuple):
    """The state of a key from `revision` on: the number of its update, or None after a deletion."""

    revision: int
    update: int | None


class Model:
    """The versions of every key, ascending by revision."""

    def __init__(self) -> None:
        self.histories: dict[int, list[Version]] = {}

    def wrote(self, number: int, revision: int, update: int | None) -> None:
        self.histories.setdefault(number, []).append(Version(revision, update))

    def at(self, revision: int) -> dict[bytes, bytes]:
        """All keys and values at `revision`."""
        found = {}
        for number, versions in self.histories.items():
            place = bisect_right(versions, revision, key=lambda version: version.revision)
            update = versions[place - 1].update if place else None
            if update is not None:
                found[services.key(number)] = service(number, update)
        return found

    @property
    def head(self) -> int:
        return max(versions[-1].revision for versions in self.histories.values())


def in_parallel(
    cluster: Cluster, numbers: range, work: Callable[[Client, Sequence[int]], None]
) -> None:
    """Divide `work` among several clients of all members, in any order."""
    groups = [numbers[first : first + TOGETHER] for first in range(0, len(numbers), TOGETHER)]

    def run(writer: int) -> None:
        client = cluster[writer % len(cluster)].connect()
        try:
            for group in groups[writer::WRITERS]:
                work(client, group)
        finally:
            client.close()

    with ThreadPoolExecutor(WRITERS) as pool:
        for done in [pool.submit(run, writer) for writer in range(WRITERS)]:
            done.result()


def load(cluster: Cluster) -> Model:
    """Create all objects, update each three times, and delete every other one."""
    model = Model()

    def change(
        client: Client, numbers: Sequence[int], update: int | None, operations: list[Any]
    ) -> None:
        revision = int(client.txn(success=operations)["header"]["revision"])
        for number in numbers:
            model.wrote(number, revision, update)

    for update in range(UPDATES + 1):

        def write(client: Client, numbers: Sequence[int], update: int = update) -> None:
            rows = [(services.key(number), service(number, update)) for number in numbers]
            puts = [{"request_put": {"key": b64(key), "value": b64(value)}} for key, value in rows]
            change(client, numbers, update, puts)

        in_parallel(cluster, range(SERVICES), write)

    def delete(client: Client, numbers: Sequence[int]) -> None:
        keys = [b64(services.key(number)) for number in numbers]
        change(client, numbers, None, [{"request_delete_range": {"key": key}} for key in keys])

    in_parallel(cluster, range(0, SERVICES, 2), delete)
    return model


def read_back(member: Member, model: Model, revision: int) -> None:
    """Check that `member` returns exactly the keys of the model at `revision`."""
    found = {row.key: row.value for row in member.client.everything(revision=revision)}
    assert found == model.at(revision), f"{member.name} at revision {revision}"


def check_history(cluster: Cluster, model: Model, revisions: list[int]) -> None:
    cluster.wait_healthy()
    for member in cluster:
        assert member.client.range(b"\0").revision == model.head
    for place, revision in enumerate([model.head, *revisions]):
        read_back(cluster[place % len(cluster)], model, revision)
    cluster.wait_same_history()


def check_compacted(cluster: Cluster, revision: int) -> None:
    for member in cluster:
        with pytest.raises(ApiError, match="required revision has been compacted") as caught:
            member.client.range(services.key(1), revision=revision)
        assert (caught.value.status, caught.value.code) == (400, 11)


def test_ten_thousand_services_survive_every_crash(new_cluster) -> None:
    cluster = new_cluster(3).start()
    model = load(cluster)
    assert model.head == 1 + (SERVICES * (UPDATES + 1) + SERVICES // 2) // TOGETHER
    chance = random.Random("old revisions")
    revisions = sorted(chance.sample(range(2, model.head), OLD_REVISIONS))
    check_history(cluster, model, revisions)

    compacted = model.head // 2
    cluster[0].client.compact(compacted, physical=True)
    kept = [compacted, *(revision for revision in revisions if revision > compacted)]
    check_compacted(cluster, compacted - 1)
    check_history(cluster, model, kept)

    for member in cluster:
        member.kill()
        member.start()
        cluster.wait_healthy()
        check_compacted(cluster, compacted - 1)
        check_history(cluster, model, kept[:1])
    for member in cluster:
        member.kill()
    cluster.start()
    check_compacted(cluster, compacted - 1)
    check_history(cluster, model, kept)
