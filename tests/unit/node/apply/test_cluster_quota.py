"""The quota of all members: its row, and the requests that are rejected."""

from __future__ import annotations

import pytest

from esker.node.api.errors import InvalidArgument
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    QuotaAction,
    QuotaRequest,
)
from esker.node.apply.requests import decode, encode
from esker.node.replication.validate import check
from tests.unit.node.apply_fixture import Machine

MIB, GIB = 1 << 20, 1 << 30
GET, SET, RESET = QuotaAction


def test_it_is_kept_until_it_is_reset() -> None:
    machine = Machine()
    changes: list[int] = []
    quota = machine.applier.quota
    quota.observers.append(lambda: changes.append(quota.bytes))
    assert quota.bytes == 0
    machine.apply(QuotaRequest(SET, 5 * GIB))
    machine.backend.force_commit()
    machine = machine.restarted()
    assert machine.applier.quota.bytes == 5 * GIB
    machine.apply(QuotaRequest(GET))
    assert machine.applier.quota.bytes == 5 * GIB
    machine.apply(QuotaRequest(RESET))
    machine.backend.force_commit()
    assert machine.applier.quota.bytes == machine.restarted().applier.quota.bytes == 0
    assert changes == [5 * GIB]


@pytest.mark.parametrize("quota", [MIB, 32 * GIB])
def test_the_smallest_and_the_largest(quota: int) -> None:
    machine = Machine()
    machine.apply(QuotaRequest(SET, quota))
    assert machine.applier.quota.bytes == quota


@pytest.mark.parametrize(
    "request_",
    [
        QuotaRequest(SET),
        QuotaRequest(SET, -1),
        QuotaRequest(SET, MIB - 1),
        QuotaRequest(SET, 32 * GIB + 1),
        QuotaRequest(GET, MIB),
        QuotaRequest(RESET, MIB),
        QuotaRequest(3),
        QuotaRequest(-1),
    ],
)
def test_requests_that_are_not_proposed(request_: QuotaRequest) -> None:
    with pytest.raises(InvalidArgument):
        check(request_)


def test_a_full_cluster_accepts_a_larger_quota() -> None:
    machine = Machine()
    machine.apply(AlarmRequest(AlarmAction.ACTIVATE, 1, AlarmType.NOSPACE))
    machine.apply(QuotaRequest(SET, GIB))
    assert machine.applier.quota.bytes == GIB


def test_bytes_and_back() -> None:
    request = QuotaRequest(SET, GIB)
    assert decode(encode(7, request)) == (7, request)
