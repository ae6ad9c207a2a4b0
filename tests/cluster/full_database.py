"""Fills a small database to its quota."""

from __future__ import annotations

import pytest

from tests.cluster.json_client import ApiError, Client
from tests.waiting import wait_until

QUOTA_BYTES = 4 << 20
ALL_HISTORY = {"auto_compaction_retention": 0}
"""Without automatic compaction, the database fills up."""


def fill(client: Client) -> None:
    """Write the same value to a few keys until a write is rejected."""
    with pytest.raises(ApiError, match="space exceeded"):
        for number in range(5000):
            client.put(b"/agents/%d/state" % (number % 10), b"ready" * 4000)
    wait_until("the alarm is raised", lambda: bool(client.alarms()))
