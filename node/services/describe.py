"""Decodes Kubernetes objects and hides secrets for the web console.

The request carries the values, so it reveals nothing that the caller could not already read. A
megabyte of hostile input takes seconds to decode, and a thread would compete with Raft for the GIL,
so the work is done by a child process (`esker.objects`), one at a time.
"""

from __future__ import annotations

import asyncio

import msgspec

from esker import objects
from esker.node.apply.requests import Caller
from esker.node.runtime import interpreter
from esker.node.runtime.children import run_child
from esker.protocol.console_messages import DescribeRequest, DescribeResponse
from esker.protocol.errors import AnalysisFailed, InvalidArgument, TooManyRequests

COMMAND = interpreter.command(objects.__name__)
VALUES_MAX = 32
"""The console compares eleven revisions at a time."""
CALLS_MAX = 8
"""Calls that may be running or waiting."""
DECODE_SECONDS = 20.0


class DescribeService:
    def __init__(self) -> None:
        self._running = asyncio.Lock()
        self._calls = 0

    async def describe(self, request: DescribeRequest, _caller: Caller) -> DescribeResponse:
        """Raises InvalidArgument, TooManyRequests, or AnalysisFailed if the child process fails."""
        if not 0 < len(request.values) <= VALUES_MAX:
            raise InvalidArgument(f"send between 1 and {VALUES_MAX} values")
        if self._calls >= CALLS_MAX:
            raise TooManyRequests
        self._calls += 1
        try:
            async with self._running, asyncio.timeout(DECODE_SECONDS):
                return DescribeResponse(await _decode(request))
        except TimeoutError:
            raise AnalysisFailed("the value takes too long to decode") from None
        except OSError as error:
            raise AnalysisFailed(f"cannot start the decoder: {error.strerror}") from error
        finally:
            self._calls -= 1


async def _decode(request: DescribeRequest) -> bytes:
    arguments = msgspec.msgpack.encode((request.values, request.reveal))
    ended = await run_child(COMMAND, stdin=arguments)
    if ended.status:
        raise AnalysisFailed(f"decoding failed: {ended.reason}")
    return ended.stdout
