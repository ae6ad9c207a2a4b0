"""A lease on real members. simulation/test_timers.py has pauses, elections and restarts."""

from __future__ import annotations

import time

import pytest

from tests.cluster.harness import Cluster
from tests.waiting import wait_until


@pytest.mark.gate
def test_a_lease_is_renewed_anywhere_and_expires_with_its_keys_in_one_revision(
    cluster: Cluster,
) -> None:
    client, sent = cluster.followers()[0].client, time.monotonic()
    short, lasting = client.grant(3), client.grant(600, -7)
    revision = max(client.put(key, b"", short) for key in (b"b", b"a", b"c"))

    def seconds_left(lease: int) -> int:
        return int(client.call("lease/timetolive", {"ID": lease}).get("TTL", 0))

    wait_until("the lease has ended", lambda: seconds_left(short) == -1)
    assert time.monotonic() - sent >= 3
    assert 0 < seconds_left(lasting) < 598
    for member in cluster:
        assert member.client.range(b"a", b"d")[1:] == (0, False, revision + 1)
        assert [member.client.keep_alive(each) for each in (short, lasting)] == [0, 600]
    cluster.wait_same_history()
