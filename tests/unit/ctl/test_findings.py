"""The problems that `eskerctl doctor` finds in the responses of three members."""

from __future__ import annotations

from typing import Any

import pytest

from esker.ctl.findings import MemberFacts, Problem, Severity, examine, headrooms

GIB = 1 << 30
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
    fsync_p99_seconds=0.004,
)


def problems(earlier: dict[str, Any] | None = None, **changed: Any) -> list[Problem]:
    """Examine three members, with these changes applied to the first."""
    others = [HEALTHY._replace(endpoint=name) for name in "bc"]
    before = [HEALTHY._replace(**earlier or changed), *others]
    return examine(before, [HEALTHY._replace(**changed), *others], 10.0)


def test_a_healthy_cluster_has_no_problem() -> None:
    assert problems() == []


@pytest.mark.parametrize(
    ("changed", "severity", "words"),
    [
        ({"error": "connection refused"}, Severity.WARNING, "connection refused"),
        ({"alarms": ("NOSPACE",)}, Severity.CRITICAL, "NOSPACE"),
        ({"leader": 0}, Severity.CRITICAL, "no leader"),
        ({"applied": 1000}, Severity.WARNING, "4,000 entries behind"),
        ({"hash": 2}, Severity.CRITICAL, "different data"),
        ({"version": "3.5.0"}, Severity.ADVICE, "3.5.0, 3.6.0"),
        ({"in_use": int(1.7 * GIB), "size": 2 * GIB}, Severity.WARNING, "quota"),
        ({"in_use": int(1.95 * GIB), "size": 2 * GIB}, Severity.CRITICAL, "quota"),
        ({"size": GIB}, Severity.ADVICE, "free"),
        ({"revision": 2_000_000}, Severity.WARNING, "uncompacted"),
        ({"fsync_p99_seconds": 0.128}, Severity.WARNING, "128 ms"),
        ({"quota": 16 * GIB}, Severity.ADVICE, "exceeds 8.6 GB"),
    ],
)
def test_each_problem_has_its_figures(
    changed: dict[str, Any], severity: Severity, words: str
) -> None:
    (found,) = problems(**changed)
    assert found.severity is severity
    assert words in found.what
    assert found.solution


def test_the_time_until_the_database_is_full() -> None:
    in_use, grown = GIB + GIB // 5, GIB // 1000
    (found,) = problems({"in_use": in_use}, in_use=in_use + grown, size=in_use + grown)
    assert "full in about 2.2 hours" in found.what


def test_growth_is_no_problem_while_half_of_the_quota_is_free() -> None:
    assert problems({"in_use": GIB // 2}, in_use=GIB, size=GIB) == []


def test_a_member_that_serves_only_its_status_is_not_down() -> None:
    """An etcd learner behaves like this."""
    assert problems(compact_revision=None, hash=0, hash_revision=0, revision=2_000_000) == []


def test_losing_quorum_is_critical() -> None:
    down = HEALTHY._replace(error="timed out")
    found = examine([HEALTHY], [HEALTHY, down, down], 1.0)
    assert [each.severity for each in found] == [Severity.CRITICAL, Severity.CRITICAL]


def test_free_pages_count_against_the_quota_only_for_etcd() -> None:
    sparse = {"size": 2 * GIB - 1000, "in_use": GIB}
    assert problems(is_esker=True, **sparse) == []
    (found,) = problems(is_esker=False, **sparse)
    assert found.severity is Severity.CRITICAL
    assert "the file uses 2.1 GB of the 2.1 GB quota" in found.what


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
    (room,) = headrooms([before], [before._replace(**changed)], 10.0)
    assert (room.left, room.seconds_until_full) == (left, seconds)


def test_the_forecast_names_the_alarm_that_stops_the_growth() -> None:
    member = HEALTHY._replace(alarms=("NOSPACE",))
    (room,) = headrooms([member], [member], 10.0)
    assert room.forecast == "rejects writes until the alarm is disarmed"
