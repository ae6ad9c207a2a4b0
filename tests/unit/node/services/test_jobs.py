"""The console's jobs run in a child process, with the caller's permissions and no others."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from esker.node.runtime.callbacks import wait_for_result
from esker.node.services import jobs
from esker.node.services.jobs import JOBS_MAX, JobService
from esker.protocol import messages as m
from esker.protocol.console_messages import JobRequest
from esker.protocol.errors import TooManyRequests
from esker.protocol.status import RequestFailed
from tests.unit.node.access_matrix import guarded


@pytest.mark.gate
async def test_a_job_has_the_callers_permissions() -> None:
    async with guarded() as member:
        tokens = {user: await member.record_login(user) for user in ("plain", "reader", "both")}
        revision = member.parts.replica.store.current_rev
        await member.change(m.PutRequest(b"kc", b"new"))

        async def run(user: str, **fields: Any) -> bytes:
            caller = member.parts.access.identify(tokens[user], "")
            request = JobRequest(**{"job": "undo", "key": b"kc", "revision": revision} | fields)
            handler = member.methods["Maintenance/Job"].handler
            return bytes(
                (await wait_for_result(lambda done: handler(request, caller, done))).result
            )

        assert b'"changes":1' in await run("reader")
        for user, previewed in (("plain", 0), ("reader", revision + 1)):
            with pytest.raises(RequestFailed, match="permission denied"):
                await run(user, previewed=previewed)
        assert b'"done":1' in await run("both", previewed=revision + 1)
        assert member.parts.replica.store.current_rev == revision + 2

        for number in range(17):
            await member.change(m.PutRequest(b"kc%d" % number, bytes(1 << 20)))
        with pytest.raises(RequestFailed, match="up to 1,000 keys or 16 MiB"):
            await run("both", range_end=b"kd")


async def test_jobs_are_limited_and_a_crash_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "COMMAND", ("false",))
    service = JobService(lambda *_: asyncio.Protocol(), lambda: None)
    calls = [service.run(JobRequest("plan"), None) for _ in range(JOBS_MAX + 1)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, errors)) == [RequestFailed] * JOBS_MAX + [TooManyRequests]
