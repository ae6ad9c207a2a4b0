"""The console's decoder runs in a child process, whose time and queue are bounded."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

from esker.node.services import describe
from esker.node.services.describe import CALLS_MAX, VALUES_MAX, DescribeService
from esker.protocol.console_messages import DescribeRequest
from esker.protocol.errors import AnalysisFailed, InvalidArgument, TooManyRequests

REQUEST = DescribeRequest([b'{"password": "new"}', b'{"password": "old"}'])


@pytest.mark.gate
@pytest.mark.parametrize(
    ("reveal", "shown"), [(False, ["<3 bytes>", "<3 bytes>"]), (True, ["old", "new"])]
)
async def test_secrets_are_hidden_unless_asked_for(reveal: bool, shown: list[str]) -> None:
    request = DescribeRequest(REQUEST.values, reveal)
    (found,) = json.loads((await DescribeService().describe(request, None)).description)
    assert found["changes"] == [["password", *shown]]


@pytest.mark.parametrize("count", [0, VALUES_MAX + 1])
async def test_the_number_of_values_is_limited(count: int) -> None:
    with pytest.raises(InvalidArgument):
        await DescribeService().describe(DescribeRequest([b""] * count), None)


async def test_a_stuck_decoder_is_killed_and_the_queue_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(describe, "COMMAND", ("sleep", "600"))
    monkeypatch.setattr(describe, "DECODE_SECONDS", 0.01)
    service = DescribeService()
    calls = [service.describe(REQUEST, None) for _ in range(CALLS_MAX + 1)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, errors)) == [AnalysisFailed] * CALLS_MAX + [TooManyRequests]

    monkeypatch.setattr(describe, "COMMAND", (sys.executable, "-S", "-c", "raise MemoryError"))
    monkeypatch.setattr(describe, "DECODE_SECONDS", 60)
    with pytest.raises(AnalysisFailed, match="MemoryError"):
        await service.describe(REQUEST, None)
