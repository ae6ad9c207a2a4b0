"""Typical histories and the cause that each must produce. Healthy ones produce no finding."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.analyzer import analysis, samples
from esker.analyzer.database import Database
from esker.analyzer.findings import Cause, FileFacts, Finding, Settings
from esker.analyzer.groups import shape
from esker.analyzer.report import findings_of
from esker.analyzer.verdict import Fix, Verdict, verdict_on
from tests.examples import examples
from tests.unit.analyzer.story import Story

DAY = 24 * 3600


class Judged(NamedTuple):
    findings: list[Finding]
    verdict: Verdict


def report(story: Story, known: Settings | None = None, **facts: Any) -> Judged:
    keys, size = story.histories().items(), story.size
    facts = {"is_etcd": True, "compact_revision": story.compacted, **facts}
    file = FileFacts(size, size, 2, story.revision, leases=story.leases, **facts)
    file.settings = known or Settings()
    file.used_leases = {history.lease for _, history in keys}
    database = Database(keys, samples.collect([story.changes], samples.choose(keys)), file)
    found = findings_of(database)
    return Judged(found, verdict_on(database, found))


def findings(story: Story, known: Settings | None = None, **facts: Any) -> list[Finding]:
    return report(story, known, **facts).findings


def causes(story: Story, known: Settings | None = None, **facts: Any) -> list[Finding]:
    return [finding for finding in findings(story, known, **facts) if not finding.normal]


def causes_when_full(story: Story, **facts: Any) -> list[Finding]:
    """The causes if the database has reached its quota in spite of compactions."""
    return causes(story, Settings(story.size, auto_compaction=True), **facts)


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


def one_huge_value(story: Story) -> None:
    story.put("/models/current", bytes(1_200_000))


def new_keys_only(story: Story) -> None:
    for number in range(700):
        story.put(f"/results/{number}/output", b"v" * 900)


def keys_with_random_names(story: Story) -> None:
    random = Random(5)
    for _ in range(700):
        story.put(f"/users/{''.join(random.choices('abcdefgh', k=9))}/profile", b"v" * 900)


def normal_updates_without_compaction(story: Story) -> None:
    random = Random(4)
    for _ in range(5):
        for number in range(200):
            story.put(f"/objects/{number}", random.randbytes(200))


@pytest.mark.parametrize(
    ("write", "cause", "where"),
    [
        (heartbeat_with_equal_values, Cause.UNCHANGED, "/agents/web-"),
        (two_programs_that_overwrite_each_other, Cause.ALTERNATING, "/config/endpoint"),
        (registry_in_another_order, Cause.REORDERED, "/registry/service-"),
        (addresses_in_another_order, Cause.REORDERED, "dns.backends"),
        (lock_with_one_key, Cause.LOOP, "/locks/backup/694d7a2b3c4d5e6f"),
        (lock_with_a_new_session_for_each_try, Cause.LOOP, "/locks/backup/"),
        (large_document, Cause.LARGE, "/dashboards/main"),
        (few_revisions_of_very_large_values, Cause.LARGE, "/models/"),
        (counter, Cause.HOT, "stats:requests"),
        (deleted_objects, Cause.DELETED, "/objects/"),
        (leases_of_a_year, Cause.LEASED, "/sessions/"),
        (new_keys_only, Cause.PILE, "/results/"),
        (one_huge_value, Cause.LIVE, "/models/current"),
        (keys_with_random_names, Cause.PILE, "/users/"),
    ],
)
def test_the_cause_of_a_full_database(
    write: Callable[[Story], None], cause: Cause, where: str
) -> None:
    story = Story()
    for number in range(20):
        story.put(f"/other/{number}", "something")
    write(story)
    found = causes_when_full(story)
    assert [(each.cause, each.prefix.decode()) for each in found] == [(cause, where)]
    assert where in found[0].text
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


def edited_configuration(story: Story) -> None:
    for edit in range(10):
        story.put("/config", str(edit) * 60_000)


def job_with_many_completions(story: Story) -> None:
    metadata = {"ownerReferences": [{"kind": "Job", "name": "render"}]}
    for name in (f"ci/render-{number}" for number in range(50)):
        pod = k8s("Pod", name, "m", metadata=metadata, status={"phase": "Succeeded"})
        story.put(f"/registry/pods/{name}", pod)


def approved_signing_requests(story: Story) -> None:
    status = {"conditions": [{"type": "Approved", "status": "True"}]}
    fields: Any = {"metadata": {"generateName": "csr-"}, "status": status}
    for number in range(600):
        request = k8s("CertificateSigningRequest", f"/csr-{number}", "kubelet", **fields)
        story.put(f"/registry/certificatesigningrequests/csr-{number}", request)


@pytest.mark.parametrize(
    "write",
    [
        edited_configuration,
        job_with_many_completions,
        approved_signing_requests,
        static_configuration,
        normal_updates_without_compaction,
        regularly_compacted,
        services_with_short_leases,
        new_database,
        nothing,
        heartbeat_with_equal_values,
        counter,
        lock_with_one_key,
        lock_with_a_new_session_for_each_try,
        deleted_objects,
        new_keys_only,
        one_huge_value,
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
        found = [(each["cause"], each["size"], each["prefix"]) for each in report["findings"]]
        largest = [each["size"] for each in report["top_keys"]]
        sums = ("file", "live", "history", "deleted", "overhead", "free", "keys", "revisions")
        return [report[name] for name in sums], report["tree"]["size"], found, largest

    expected = essence()
    monkeypatch.setattr(analysis, "KEYS_MAX", 100)
    assert essence() == expected


def test_unrelated_culprits_are_not_merged() -> None:
    story = Story()
    for number in range(1000):
        story.put(f"/app/results/{number}", b"v" * 900)
        story.put("/app/config/a", json.dumps({"seen": number, "rest": "x" * 400}))
        story.put("/app/config/b", json.dumps({"load": number, "rest": "x" * 300}))
    assert [each.prefix for each in causes_when_full(story)] == [
        b"/app/results/",
        b"/app/config/a",
        b"/app/config/b",
    ]


def k8s(kind: str, name: str, manager: str, **fields: Any) -> str:
    namespace, _, name = name.partition("/")
    metadata = {"name": name, "namespace": namespace, "managedFields": [{"manager": manager}]}
    metadata |= fields.pop("metadata", {})
    return json.dumps({"apiVersion": "a.example/v1", "kind": kind, "metadata": metadata, **fields})


def backups(story: Story, owner: str, count: int, **fields: Any) -> None:
    metadata = {"ownerReferences": [{"kind": "Schedule", "name": owner}]}
    for number in range(count):
        name = f"ops/{owner}-{number:05}"
        value = k8s("Backup", name, "saver", metadata=metadata, **fields)
        story.put(f"/registry/a.example/backups/{name}", value)


@pytest.mark.parametrize("points", [samples.POINTS, 40])
def test_objects_are_counted_by_owner(points: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kind is unknown to the rules. With few points, most objects are never decoded."""
    monkeypatch.setattr(samples, "POINTS", points)
    story = Story()
    backups(story, "daily", 301, status={"phase": "Completed"})
    backups(story, "hourly", 503, status={"phase": "Failed"})
    hourly, daily = causes(story)
    assert re.search("503 Backups.*Schedule ops/hourly.*saver.*503 Failed", hourly.text)
    assert re.search("301 Backups.*Schedule ops/daily.*saver.*301 Completed", daily.text)


@pytest.mark.parametrize(
    ("kind", "owner"), [("Node", ""), ("Lease", "Node"), ("CiliumEndpoint", "Pod")]
)
def test_nodes_and_what_each_node_or_pod_needs_are_not_a_pile(kind: str, owner: str) -> None:
    story = Story()
    for name in (f"worker-{number}" for number in range(150)):
        metadata = {"ownerReferences": [{"kind": owner, "name": name}] if owner else []}
        value = k8s(kind, f"/{name}", "agent", metadata=metadata, spec="x" * 4000)
        story.put(f"/registry/things/{name}", value)
    assert causes(story) == []


def test_encrypted_releases_are_named_under_any_etcd_prefix() -> None:
    story = Story()
    for number in range(40):
        story.put(f"/clusters/a/registry/secrets/shop/sh.helm.release.v1.web.v{number}", "k8s:enc:")
    assert causes(story)[0].text.startswith("Helm keeps 40 releases of shop/web (")


def test_a_fight_is_found_among_the_status_writes_that_it_causes() -> None:
    story = Story()
    for write in range(300):
        turn = write // 6
        managers = [
            {"manager": "ab"[turn % 2], "fieldsV1": {"f:spec": {}}},
            {"manager": "operator", "fieldsV1": {"f:status": {}}},
        ]
        fields = {"spec": turn % 2, "status": write - turn, "metadata": {"managedFields": managers}}
        fields["data"] = "x" * 2000
        story.put("/registry/apps/shop/web", k8s("App", "shop/web", "", **fields))
    assert re.search("a and b .*fighting.* spec .*App shop/web", causes(story)[0].text)


def test_a_new_time_in_managed_fields_is_not_taken_for_a_new_order() -> None:
    story = Story()
    for time in range(200):
        metadata = {"managedFields": [{"manager": "sync", "time": str(time)}]}
        story.put("/registry/apps/shop/web", k8s("App", "shop/web", "", metadata=metadata))
    assert re.search("only managedFields.*order", findings(story)[0].text)


def test_labels_do_not_reveal_secrets() -> None:
    story = Story()
    for number in range(150):
        metadata = {"labels": {"token": "hunter2"}}
        value = k8s("Run", f"a/run-{number}", "ci", metadata=metadata, spec="x" * 4000)
        story.put(f"/registry/runs/a/run-{number}", value)
    assert any(re.search(r"labels.* token\.", line) for line in causes_when_full(story)[0].evidence)


def test_the_shape_of_a_long_key_is_short() -> None:
    """Grouping visits every prefix of a shape, which takes quadratic time."""
    assert len(shape(b"a/" * 300_000)) < 1000


def test_a_ttl_that_is_set_is_not_recommended() -> None:
    story = Story()
    backups(story, "daily", 50, spec={"ttlSecondsAfterFinished": 9}, status={"phase": "Failed"})
    assert causes(story) == []
    assert "already have a TTL" in causes_when_full(story)[0].remedy


@pytest.mark.parametrize(
    ("auto_compaction", "compacted", "is_recommended"),
    [(True, 0, False), (None, 5, False), (None, 0, True), (False, 0, True)],
)
def test_auto_compaction_is_recommended_only_if_nothing_compacts(
    auto_compaction: bool | None, compacted: int, is_recommended: bool
) -> None:
    story = Story()
    deleted_objects(story)
    verdict = report(story, Settings(None, auto_compaction), compact_revision=compacted).verdict
    assert ("--auto-compaction-retention" in verdict.text) == is_recommended


def test_history_that_makes_way_for_writes_needs_nothing() -> None:
    story = Story()
    counter(story)
    size = story.size
    found = report(story, Settings(size, True, reclaimable=size // 2), is_etcd=False)
    assert found.verdict.fix is Fix.NONE
    assert all(each.normal for each in found.findings)


def test_a_compaction_long_ago_does_not_count() -> None:
    story = Story()
    counter(story)
    quota = Settings(2 * story.size)
    assert report(story, quota, compact_revision=2).verdict.fix is Fix.COMPACTION


def test_a_loop_over_many_objects_is_a_fault_despite_compactions() -> None:
    story = Story()
    for write in range(30):
        for name in (f"shop/app-{number}" for number in range(60)):
            value = k8s("App", name, "sync", spec="x" * 10_000, status={"lastSync": write})
            story.put(f"/registry/apps/{name}", value)
    assert [each.cause for each in causes(story, compact_revision=1)] == [Cause.HOT]


def test_a_large_key_that_is_mostly_history_is_not_called_live_data() -> None:
    story = Story()
    for _ in range(7):
        story.put("color", "x" * 250_000)
    found = report(story, Settings(2_000_000), alarms=["NOSPACE"])
    assert (found.verdict.fix, found.findings[0].cause) == (Fix.COMPACTION, Cause.UNCHANGED)


def test_a_lease_is_no_effect_of_its_node() -> None:
    story = Story()
    for write in range(150):
        for node in ("a", "b", "c"):
            value = k8s("Node", f"/{node}", "monitor", spec="x" * 2000, status={"seen": write})
            story.put(f"/registry/minions/{node}", value)
            metadata = {"ownerReferences": [{"kind": "Node", "name": node}]}
            lease = k8s("Lease", f"n/{node}", "kubelet", metadata=metadata, spec=write)
            story.put(f"/registry/leases/n/{node}", lease)
    assert [each.text for each in causes(story)] == [
        "3 Nodes: written 450 times; only status.seen changed."
    ]


def test_a_fight_includes_the_pods_that_it_replaces() -> None:
    story = Story()
    owned = {"ownerReferences": [{"kind": "Deployment", "name": "web"}]}
    for write in range(200):
        managers = [{"manager": "ab"[write % 2], "fieldsV1": {"f:spec": {}}}]
        fields: Any = {"spec": write % 2, "metadata": {"managedFields": managers}}
        story.put("/registry/deployments/shop/web", k8s("Deployment", "shop/web", "", **fields))
        pod = k8s("Pod", f"shop/web-{write}", "", metadata=owned, spec="x" * 3000)
        story.put(f"/registry/pods/shop/web-{write}", pod)
        story.delete(f"/registry/pods/shop/web-{write}")
    (found,) = findings(story)
    assert (found.cause, found.normal) == (Cause.FIGHT, False)
    assert any(re.search("includes 200 Pods.*Deployment shop/web", line) for line in found.evidence)


KEYS = st.lists(st.sampled_from(["/", "a", "1", "-", ":", "/registry/pods/", "\n"]), min_size=1)
VALUES = st.sampled_from(
    [None, "", "[1]", '{"a": 1}', "k8s:enc:x", k8s("Pod", "a/a", "m"), k8s("Event", "/", "")]
)


@settings(max_examples=examples(60))
@given(st.lists(st.tuples(KEYS, VALUES, VALUES, st.integers(1, 30)), max_size=8), st.booleans())
def test_findings_cover_every_byte_once(
    writes: list[tuple[list[str], str | None, str | None, int]], is_full: bool
) -> None:
    story = Story()
    for parts, first, second, times in writes:
        story.put("".join(parts))
        for value in [first, second] * times:
            story.delete("".join(parts)) if value is None else story.put("".join(parts), value)
    found = findings(story, alarms=["NOSPACE"] if is_full else [])
    assert sum(each.size for each in found) == story.size
    assert all(each.text.isprintable() for each in found)


def test_a_quota_is_offered_only_for_data_that_may_be_lost() -> None:
    def remedy(kind: str, directory: str, **facts: Any) -> str:
        story = Story()
        for number in range(3000):
            story.put(
                f"{directory}{number}", k8s(kind, f"shop/{number}", "m") if kind else "x" * 99
            )
        return causes_when_full(story, **{"is_etcd": False, **facts})[0].remedy

    assert "`eskerctl quota set '/my k8s/events/shop/' 1MB`" in remedy(
        "Event", "/my k8s/events/shop/"
    )
    assert "quota" not in remedy("Event", "/registry/events/shop/", is_etcd=True)
    for kind, directory in (("ConfigMap", "/registry/configmaps/shop/"), ("", "/vault/logical/")):
        text = remedy(kind, directory)
        assert "quota set" not in text and re.search(f"Avoid.*{directory},", text)
