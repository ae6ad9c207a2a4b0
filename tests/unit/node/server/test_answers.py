"""Answers that are written in parts."""

from __future__ import annotations

import asyncio

import pytest

from esker.node.server.http.answers import Answers, PartialAnswer
from esker.node.server.http.request import RequestRules

LARGE = b"L" * (2 << 20)
SMALL = [b"s" * 1000] * 2000


class Transport(asyncio.Transport):
    """Keeps what is written."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))

    def is_closing(self) -> bool:
        return False


@pytest.mark.parametrize(
    ("parts", "writes"), [(SMALL, 1), ([LARGE], 3), ([*SMALL, LARGE, *SMALL], 3), ([], 1)]
)
def test_small_parts_are_written_together(parts: list[bytes], writes: int) -> None:
    """Each write is a system call. 2000 events of a watch must not need 2000 of them."""
    transport, answers = Transport(), Answers([])
    request = RequestRules({}, ["*"], []).parse(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\n\r\n")
    PartialAnswer(answers, request, transport).write(parts)
    chunks = b"".join([b"%x\r\n%b\r\n" % (len(part), part) for part in parts])
    assert b"".join(transport.written) == answers.begin(request) + chunks
    assert len(transport.written) == writes
