"""Maintenance/Times: when revisions were current. This RPC is not part of etcd's API."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from esker.node.apply.requests import Caller
from esker.node.maintenance.revision_times import RevisionTimes
from esker.protocol.console_messages import TimesResponse
from esker.protocol.messages import EmptyMessage


class TimesService:
    """The handler of Maintenance/Times."""

    def __init__(self, times: RevisionTimes, revision: Callable[[], int]) -> None:
        self._revision = revision
        self._times = times

    async def times(self, _request: EmptyMessage, _caller: Caller) -> TimesResponse:
        """Take a sample first, so that every acknowledged write has a time."""
        await self._times.sample()
        found = {"now": self._times.clock(), "samples": self._times.samples}
        return TimesResponse(self._revision(), msgspec.json.encode(found))
