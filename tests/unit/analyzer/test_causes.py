"""Typical histories and the cause that each must produce. Healthy ones have none."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from esker.analyzer import analysis
from esker.analyzer.causes import Finding, Pattern, find_causes
from tests.unit.analyzer.story import Story

DAY = 24 * 3600


def causes(story: Story) -> list[Finding]:
    keys = list(story.histories().items())
    return find_causes(keys, compacted=False, leases=story.leases)


def heartbeat_with_equal_values(story: Story) -> None:
    for _ in range(400):
        story.put("/agents/web-1/state", "ready")
        story.put("/agents/web-2/state", "ready")


def two_programs_that_overwrite_each_other(story: Story) -> None:
    for iteration in range(500):
        story.put("/config/endpoint", "10.0.0.1:80" if iteration % 2 else "10.0.0.2:80")


def registry_in_another_order(story: Story) -> None:
    order = Random(1)
    parts = [{"id": "a", "port": 1}, {"id": "b", "port": 2}, {"id": "c", "port": 3}]
    for _ in range(100):
        for service in range(5):
            order.shuffle(parts)
            story.put(f"/registry/service-{service}", json.dumps({"instances": parts}))


def addresses_in_another_order(story: Story) -> None:
    order = Random(2)
    addresses = [f"10.1.0.{number}" for number in range(8)]
    for _ in range(300):
        order.shuffle(addresses)
        story.put("dns.backends", ",".join(addresses))


def lock_with_one_key(story: Story) -> None:
    for _ in range(300):
        story.put("/locks/backup/694d7a2b3c4d5e6f", lease=0x694D7A2B3C4D5E6F)
        story.delete("/locks/backup/694d7a2b3c4d5e6f")


def lock_with_a_new_session_for_each_try(story: Story) -> None:
    for number in range(300):
        key = f"/locks/backup/{0x694D7A2B3C4D5E00 + number:x}"
        story.put(key, lease=0x694D7A2B3C4D5E00 + number)
        story.delete(key)


def large_document(story: Story) -> None:
    random = Random(3)
    for _ in range(120):
        story.put("/dashboards/main", random.randbytes(100_000))
    for number in range(50):
        story.put(f"/users/{number}", "x")


def few_revisions_of_very_large_values(story: Story) -> None:
    random = Random(4)
    for _ in range(5):
        for number in range(4):
            story.put(f"/models/{number}", random.randbytes(200_000))


def counter(story: Story) -> None:
    for number in range(2000):
        story.put("stats:requests", str(number))


def deleted_objects(story: Story) -> None:
    for number in range(500):
        story.put(f"/objects/{number}", b"v" * 300)
    for number in range(450):
        story.delete(f"/objects/{number}")


def leases_of_a_year(story: Story) -> None:
    for number in range(400):
        story.leases[number + 1] = 365 * DAY
        story.put(f"/sessions/{number}", b"v" * 200, lease=number + 1)


def normal_updates_without_compaction(story: Story) -> None:
    random = Random(4)
    for _ in range(5):
        for number in range(200):
            story.put(f"/objects/{number}", random.randbytes(200))


@pytest.mark.parametrize(
    ("write", "pattern", "where"),
    [
        (heartbeat_with_equal_values, Pattern.UNCHANGED, "/agents/web-"),
        (two_programs_that_overwrite_each_other, Pattern.ALTERNATING, "/config/endpoint"),
        (registry_in_another_order, Pattern.REORDERED, "/registry/service-"),
        (addresses_in_another_order, Pattern.REORDERED, "dns.backends"),
        (lock_with_one_key, Pattern.LOOP, "/locks/backup/694d7a2b3c4d5e6f"),
        (lock_with_a_new_session_for_each_try, Pattern.LOOP, "/locks/backup/"),
        (large_document, Pattern.LARGE, "/dashboards/main"),
        (few_revisions_of_very_large_values, Pattern.LARGE, "/models/"),
        (counter, Pattern.HOT, "stats:requests"),
        (deleted_objects, Pattern.DELETED, "/objects/"),
        (leases_of_a_year, Pattern.LEASED, "/sessions/"),
        (normal_updates_without_compaction, Pattern.NOT_COMPACTED, "/objects/"),
    ],
)
def test_the_cause_is_reported(
    write: Callable[[Story], None], pattern: Pattern, where: str
) -> None:
    story = Story()
    for number in range(20):
        story.put(f"/other/{number}", "something")
    write(story)
    found = causes(story)
    assert [(each.pattern, each.where.prefix.decode()) for each in found] == [(pattern, where)]
    assert where in found[0].text or pattern is Pattern.NOT_COMPACTED
    assert found[0].remedy.endswith(".")


def static_configuration(story: Story) -> None:
    for number in range(1000):
        story.put(f"/config/{number}", str(number))


def regularly_compacted(story: Story) -> None:
    for iteration in range(20):
        for number in range(300):
            story.put(f"/objects/{number}", f"{iteration} {number}" * 20)
        story.compact()
    for number in range(60):
        story.put(f"/objects/{number}", f"new {number}" * 20)


def services_with_short_leases(story: Story) -> None:
    for number in range(500):
        story.leases[number + 1] = 30
        story.put(f"/services/{number}", b"v" * 100, lease=number + 1)


def new_database(story: Story) -> None:
    for number in range(30):
        story.put("/first/steps", str(number))


def nothing(_story: Story) -> None:
    pass


@pytest.mark.parametrize(
    "write",
    [
        static_configuration,
        regularly_compacted,
        services_with_short_leases,
        new_database,
        nothing,
    ],
)
def test_a_healthy_database_has_no_cause(write: Callable[[Story], None]) -> None:
    story = Story()
    write(story)
    assert causes(story) == []


@pytest.mark.parametrize(
    "write",
    [
        deleted_objects,
        leases_of_a_year,
        lock_with_a_new_session_for_each_try,
        normal_updates_without_compaction,
        regularly_compacted,
        static_configuration,
    ],
)
@pytest.mark.parametrize("prefix", [b"", b"/objects/1"])
def test_multiple_passes_give_the_same_report(
    write: Callable[[Story], None], prefix: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    story = Story()
    write(story)
    path = story.file(tmp_path / "db")

    def essence() -> object:
        report = analysis.analyze(path, prefix, lambda *_: None)
        found = [(each.pattern, each.share, each.where.prefix) for each in report.findings]
        largest = [each.size for each in report.top_keys]
        return report.sums, report.keys, report.revisions, report.tree.size, found, largest

    expected = essence()
    monkeypatch.setattr(analysis, "KEYS_MAX", 100)
    assert essence() == expected


def test_a_lock_is_reported_with_its_lease_and_rate() -> None:
    story = Story()
    lock_with_one_key(story)
    for number in range(200):
        story.put(f"/other/{number}")
    story.leases[0x694D7A2B3C4D5E6F] = 60
    (found,) = causes(story)
    assert found.text.endswith("(75% of all revisions), with lease 694d7a2b3c4d5e6f (TTL 60 s).")
