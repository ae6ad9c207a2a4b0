"""A downgrade, announced through any member as an operator's tool would."""

from __future__ import annotations

import pytest

from tests.cluster.client import ApiError
from tests.cluster.harness import Cluster, wait_until

PATH = "maintenance/downgrade"


def test_a_downgrade_is_announced_shown_and_cancelled(cluster: Cluster) -> None:
    first, second, third = cluster

    def error_of(action: str, version: str = "") -> tuple[int, int, str]:
        with pytest.raises(ApiError) as caught:
            second.client.call(PATH, {"action": action, "version": version})
        return caught.value.status, caught.value.code, caught.value.message

    wrong = "etcdserver: wrong downgrade target version format"
    assert error_of("VALIDATE", "three") == (400, 3, wrong)
    invalid = "etcdserver: invalid downgrade target version"
    assert error_of("ENABLE", "3.4.0") == (400, 3, invalid)
    assert error_of("CANCEL") == (400, 9, "etcdserver: no inflight downgrade job")
    response = first.client.call(PATH, {"version": "3.6.0"})
    assert response["version"] == "3.7"
    assert not first.client.status().get("downgradeInfo"), "validation enables nothing"
    second.client.call(PATH, {"action": "ENABLE", "version": "3.6"})
    in_progress = "etcdserver: cluster has a downgrade job in progress"
    assert error_of("VALIDATE", "3.6.0") == (400, 9, in_progress)
    shown = {"enabled": True, "targetVersion": "3.6.0"}
    wait_until("it is shown", lambda: third.client.status().get("downgradeInfo") == shown)
    third.kill()
    third.start()
    third.wait_healthy()
    assert third.client.status()["downgradeInfo"] == shown
    third.client.call(PATH, {"action": "CANCEL"})
    assert third.client.status().get("downgradeInfo") != shown
