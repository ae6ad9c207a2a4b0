"""The problems that `eskerctl doctor` finds in the responses of three members."""

from __future__ import annotations

from math import inf
from pathlib import Path
from typing import Any

import pytest
import yaml

from esker.analyzer.advice import FULL_SOON_SECONDS, Severity
from esker.doctor import checks
from esker.doctor.facts import MemberFacts, PrefixLimit, Wait, headroom
from esker.doctor.problems import Check, Problem
from esker.node.net.tls_expiry import CRITICAL_SECONDS, WARNING_SECONDS
from esker.protocol.status import connection_limit

ROOT = Path(__file__).parents[3]
GIB, DAY = 1 << 30, 86_400
CRITICAL, WARNING, ADVICE = Severity
HEALTHY = MemberFacts(
    "a",
    version="3.6.0",
    is_esker=True,
    leader=7,
    applied=5000,
    revision=5000,
    compact_revision=4000,
    hash=1,
    hash_revision=5000,
    size=GIB // 10,
    in_use=GIB // 10,
    quota=2 * GIB,
    certificates={"cert-file": 300 * DAY},
)
DOWN = MemberFacts("down", error="connection refused")
BY_SPACE = {"auto_compaction": True, "compacts_by_space": True}
ETCD = {"is_esker": False}
NEARLY_FULL = {"in_use": int(1.85 * GIB), "size": 2 * GIB - 1000}
SLOW = {"fsyncs": {0.064: 0, 0.128: 100, inf: 100}}
LONG_HISTORY = {"revision": 20_000_000}


def examine(*members: MemberFacts, earlier: dict[str, Any] | None = None) -> list[Problem]:
    """Examine members that had the values in `earlier` ten seconds ago."""
    before = [member._replace(sampled=-10, **earlier or {}) for member in members]
    return checks.examine(before, members, own_certificates={}, unix_time=0)


def three(**changed: Any) -> list[MemberFacts]:
    return [HEALTHY._replace(endpoint=name, **changed) for name in "abc"]


def problems(**changed: Any) -> list[Problem]:
    """Examine three members, with these changes applied to the first."""
    return examine(HEALTHY._replace(**changed), *three()[1:])


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"fsyncs": {0.016: 0, 0.032: 1000, inf: 1000}},
        {"fsyncs": {0.016: 9, 0.512: 10, inf: 10}},
        {"compact_revision": None, "hash": 0, "hash_revision": 0, **LONG_HISTORY},
        {"in_use": int(1.5 * GIB), "size": 2 * GIB, **BY_SPACE, **LONG_HISTORY},
    ],
    ids=["healthy", "32 ms", "one slow fsync", "etcd learner", "well used"],
)
def test_harmless_states_are_not_reported(changed: dict[str, Any]) -> None:
    assert problems(**changed) == []


@pytest.mark.parametrize(
    ("changed", "check", "severity", "words"),
    [
        ({"error": "refused"}, "member-down", WARNING, "(refused). One more failure"),
        ({"error": "never", "started": False}, "member-not-started", WARNING, "member remove"),
        ({"is_learner": True}, "two-members", WARNING, "member promote"),
        ({"alarms": ("CORRUPT",)}, "corruption", CRITICAL, "alarm disarm"),
        ({"leader": 0, "applied": 1}, "no-leader", CRITICAL, "peer URLs"),
        ({"applied": 1000}, "lag", WARNING, "4,000 entries behind"),
        ({"hash": 2}, "corruption", CRITICAL, "different data"),
        ({"quota": GIB}, "quotas-differ", WARNING, "`eskerctl quota 2147483648`"),
        ({"quota": GIB, **ETCD}, "quotas-differ", WARNING, "--quota-backend-bytes"),
        (
            {"error": "waiting", "wait": Wait("waiting", "Do it")},
            "member-waiting",
            WARNING,
            "Do it",
        ),
        (
            {"error": "waiting", "wait": Wait("sealed", "X", True)},
            "member-sealed",
            CRITICAL,
            "sealed",
        ),
        ({"version": "3.5.0"}, "mixed-versions", ADVICE, "3.5.0, 3.6.0"),
        ({"auto_compaction": False, "compact_revision": 4000}, "compaction-off", ADVICE, "1 of 3"),
        ({"certificates": {"cert-file": -3 * DAY}}, "certificate", CRITICAL, "expired 3 days ago"),
    ],
)
def test_a_problem_of_one_member(
    changed: dict[str, Any], check: str, severity: Severity, words: str
) -> None:
    (found,) = problems(**changed)
    assert (found.check.value, found.severity) == (check, severity)
    assert words in found.what + found.solution


@pytest.mark.parametrize("count", [1, 3])
def test_a_member_at_its_connection_limit_is_not_down(count: int) -> None:
    crowded = MemberFacts("a", error=f"the member closed the connection: {connection_limit(106)}")
    (found,) = examine(*[crowded] * count, *three()[count:])
    assert (found.check.value, found.members) == ("connection-limit", ["a"] * count)
    assert "106" in found.what and "LimitNOFILE=" in found.solution


def test_members_that_wait_are_not_to_be_started() -> None:
    waiting = MemberFacts("b", error="waiting", wait=Wait("waiting for the switch", "Switch n1"))
    found = examine(HEALTHY._replace(leader=0, **ETCD), waiting, waiting._replace(endpoint="c"))
    assert [(each.check.value, each.members) for each in found] == [
        ("member-waiting", ["b", "c"]),
        ("quorum-lost", ["b", "c"]),
    ]
    solutions = " ".join(each.solution for each in found)
    assert not any(word in solutions for word in ("Start", "recover", "--force-new-cluster"))


def test_a_repair_in_progress_needs_no_operator() -> None:
    (found,) = problems(error="HTTP 400", is_learner=True, is_repairing=True, repairs=1)
    assert (found.check, found.severity) == (Check.REPAIRING, ADVICE)


def test_repeated_repairs_are_reported() -> None:
    assert problems(repairs=1) == []
    assert [each.check for each in problems(repairs=2)] == [Check.REPEATED_REPAIRS]


@pytest.mark.parametrize(
    ("changed", "check", "words"),
    [
        ({"alarms": ("NOSPACE",), **NEARLY_FULL}, "full", "space recover"),
        ({"alarms": ("NOSPACE",), **BY_SPACE}, "full", "alarm disarm"),
        (NEARLY_FULL | BY_SPACE, "nearly-full", "compacted automatically"),
        (NEARLY_FULL, "nearly-full", "eskerctl quota"),
        (NEARLY_FULL | ETCD, "nearly-full", "--quota-backend-bytes"),
        ({"size": 2 * GIB - 1000, **ETCD}, "fragmented", "the file uses 2.1 GB of the 2.1 GB"),
        ({"size": GIB, **BY_SPACE}, "fragmented", "defragments itself"),
        ({"auto_compaction": True, **LONG_HISTORY}, "history", "lower --auto-compaction"),
        ({"compact_revision": 0, **LONG_HISTORY, **ETCD}, "history", "set `--auto-compaction"),
        (SLOW, "slow-disk", "127 ms"),
        ({"quota": 16 * GIB}, "large-quota", "exceeds 8.6 GB"),
        ({"certificates": {"peer-trusted-ca-file": 9 * DAY}}, "certificate", "new CA"),
    ],
)
def test_a_shared_problem_is_reported_once(changed: dict[str, Any], check: str, words: str) -> None:
    (found,) = examine(*three(**changed))
    assert (found.check.value, found.members) == (check, ["a", "b", "c"])
    assert words in found.what + found.solution


@pytest.mark.parametrize(
    ("is_interpreted", "cpu_seconds", "expected"),
    [(True, 108, [(Check.NOT_COMPILED, ADVICE)]), (True, 102, []), (False, 108, [])],
)
def test_only_a_busy_member_is_told_to_compile(
    is_interpreted: bool, cpu_seconds: float, expected: list[object]
) -> None:
    members = three(is_interpreted=is_interpreted, cpu_seconds=cpu_seconds)
    found = examine(*members, earlier={"cpu_seconds": 100})
    assert [(each.check, each.severity) for each in found] == expected


def test_a_disk_that_has_just_become_slow() -> None:
    now = {0.128: 10**6, 0.256: 10**6 + 20, inf: 10**6 + 20}
    (found,) = examine(*three(fsyncs=now), earlier={"fsyncs": dict.fromkeys(now, 10**6)})
    assert "192 ms right now" in found.what


@pytest.mark.parametrize(
    ("changed", "per_second", "severity", "words"),
    [
        ({"keys": 100, **BY_SPACE}, 3_000_000, CRITICAL, "11 minutes.New keys"),
        ({"keys": 100, **BY_SPACE}, 100_000, WARNING, "6 hours"),
        ({"keys": 100, **BY_SPACE}, 1000, None, ""),
        (BY_SPACE, 3_000_000, None, ""),
        (ETCD, 3_000_000, CRITICAL, "Most of the growth is history"),
        (ETCD, 100_000, None, ""),
        ({"compact_revision": 0, **ETCD}, 100_000, WARNING, "set `--auto-compaction-retention"),
    ],
)
def test_growth_counts_unless_compaction_removes_it_in_time(
    changed: dict[str, Any], per_second: int, severity: Severity | None, words: str
) -> None:
    earlier = {"in_use": HEALTHY.in_use - 10 * per_second, "puts": 0, "keys": 0}
    found = examine(*three(puts=100, **changed), earlier=earlier)
    assert [each.severity for each in found] == ([severity] if severity else [])
    assert all(words in each.what + each.solution for each in found)


def test_without_quorum_members_cannot_be_replaced() -> None:
    learner = HEALTHY._replace(leader=0, is_learner=True)
    (found,) = examine(HEALTHY._replace(leader=0), learner, learner, DOWN, DOWN)
    assert (found.check, found.severity) == (Check.QUORUM_LOST, CRITICAL)
    assert "`esker recover`" in found.solution
    (found,) = examine(HEALTHY._replace(leader=0, **ETCD), DOWN, DOWN)
    assert "--force-new-cluster" in found.solution
    assert "replace" not in found.solution


def test_a_leader_proves_that_there_is_a_quorum() -> None:
    (found,) = examine(HEALTHY, DOWN, DOWN)
    assert found.check is Check.MEMBER_DOWN
    assert "--endpoints" in found.solution


@pytest.mark.parametrize(
    ("changed", "left", "seconds"),
    [
        ({}, 400, None),
        ({"is_esker": True}, 900, None),
        ({"in_use": 200}, 400, 80),
        ({"in_use": 50}, 400, None),
        ({"size": 1100}, 0, 0),
        ({"in_use": 200, "quota": 0}, None, None),
    ],
)
def test_the_headroom(changed: dict[str, Any], left: int | None, seconds: int | None) -> None:
    before = HEALTHY._replace(is_esker=False, quota=1000, size=600, in_use=100)
    room = headroom(before, before._replace(sampled=10, **changed))
    assert (room.left, room.seconds_until_full) == (left, seconds)


def test_the_commit_of_an_earlier_put_adds_no_keys() -> None:
    before = HEALTHY._replace(puts=5)
    assert not headroom(
        before, before._replace(sampled=1, in_use=before.in_use + 4096)
    ).live_growth_per_second


@pytest.mark.parametrize(
    ("alert", "threshold", "changed"),
    [
        ("EskerMemberDown", "== 0", {"error": "refused"}),
        ("EskerNoLeader", "== 0", {"leader": 0}),
        ("EskerQuotaNearlyUsed", f"> {checks.FULL_FRACTION}", NEARLY_FULL),
        ("EskerQuotaUsedSoon", f", {FULL_SOON_SECONDS})", {"in_use": GIB // 10 + 10**6}),
        ("EskerHistoryNotCompacted", f"> {checks.HISTORY_MAX}", LONG_HISTORY),
        (
            "EskerPrefixQuotaNearlyUsed",
            f"> {checks.PREFIX_FULL_FRACTION}",
            {"prefix_limits": (PrefixLimit("/a/", "keys", 81, 100),)},
        ),
        ("EskerSlowDisk", f"> {checks.SLOW_FSYNC_SECONDS}", SLOW),
        (
            "EskerCertificateExpiresSoon",
            f"< {WARNING_SECONDS // DAY} * {DAY}",
            {"certificates": {"cert-file": WARNING_SECONDS - 1}},
        ),
        (
            "EskerCertificateExpiring",
            f"< {CRITICAL_SECONDS // DAY} * {DAY}",
            {"certificates": {"cert-file": CRITICAL_SECONDS - 1}},
        ),
    ],
)
def test_thresholds_and_severities_are_those_of_the_alerts(
    alert: str, threshold: str, changed: dict[str, Any]
) -> None:
    groups = yaml.safe_load((ROOT / "cluster-configs/monitoring/rules.yml").read_text())["groups"]
    (rule,) = (rule for group in groups for rule in group["rules"] if rule["alert"] == alert)
    assert f"{threshold} " in " ".join([*rule["expr"].split(), ""])
    members = HEALTHY._replace(**changed), *three()[1:]
    (found,) = examine(*members, earlier={"in_use": HEALTHY.in_use})
    assert found.severity.name.lower() == rule["labels"]["severity"]


def test_the_history_that_compaction_by_space_allows_is_no_problem() -> None:
    member = HEALTHY._replace(in_use=int(1.7 * GIB), size=int(1.8 * GIB), **BY_SPACE)
    assert examine(member._replace(reclaimable=GIB // 2), *three()[1:]) == []
    assert examine(member._replace(reclaimable=GIB // 20), *three()[1:]) != []
