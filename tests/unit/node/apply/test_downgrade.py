"""Downgrades: the row of an announced one, and the versions that may be announced."""

from __future__ import annotations

import pytest

from esker.node.api.errors import (
    DowngradeInProgress,
    DowngradeVersionFormat,
    DowngradeVersionInvalid,
    InvalidArgument,
    NoDowngrade,
)
from esker.node.api.messages import DowngradeAction, DowngradeRequest
from esker.node.apply.downgrade import Downgrade
from esker.node.replication.validate import check
from esker.node.services.maintenance import downgrade_target
from tests.memory_backend import MemoryBackend

VALIDATE, ENABLE, CANCEL = DowngradeAction


def test_only_the_release_before_is_a_target() -> None:
    assert downgrade_target("3.6") == downgrade_target("3.6.31") == "3.6.0"
    for version in ("3", "v3.5", "3.5.0.1", "03.5", "3.5.0\n"):
        with pytest.raises(DowngradeVersionFormat):
            downgrade_target(version)
    for version in ("3.7.0", "3.5.0", "4.6.0"):
        with pytest.raises(DowngradeVersionInvalid):
            downgrade_target(version)


def test_announced_once_until_it_is_cancelled() -> None:
    backend = MemoryBackend()
    downgrade = Downgrade(backend)
    with pytest.raises(NoDowngrade):
        downgrade.apply(DowngradeRequest(CANCEL))
    downgrade.apply(DowngradeRequest(VALIDATE, "3.5.0"))
    assert downgrade.target == ""
    downgrade.apply(DowngradeRequest(ENABLE, "3.5.0"))
    for action in (VALIDATE, ENABLE):
        with pytest.raises(DowngradeInProgress):
            downgrade.apply(DowngradeRequest(action, "3.5.0"))
    again = Downgrade(backend)
    again.restore()
    assert again.target == downgrade.target == "3.5.0"
    again.apply(DowngradeRequest(CANCEL))
    assert again.target == ""
    downgrade.restore()
    assert downgrade.target == ""


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (DowngradeRequest(3, "3.5.0"), InvalidArgument),
        (DowngradeRequest(ENABLE), DowngradeVersionFormat),
        (DowngradeRequest(ENABLE, "3.5"), DowngradeVersionFormat),
    ],
)
def test_requests_that_are_not_proposed(request_: DowngradeRequest, error: type[Exception]) -> None:
    with pytest.raises(error):
        check(request_)
