"""A token that another member has just issued: a member that has not applied its entry waits for
it.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest
from esker.node.api.messages import AuthEnableRequest, AuthUserGrantRoleRequest, PutRequest
from esker.node.apply.requests import CLUSTER
from esker.node.auth.tokens import digest_of, new_token_secret
from tests.unit.node.auth_fixture import HASH
from tests.unit.node.lone_member import LoneMember

RANGE = {"key": "aw=="}
CALLS = [
    ("/kv/range", RANGE),
    ("/kv/range", {**RANGE, "serializable": True}),
    ("/maintenance/alarm", {}),
    ("/watch", {"create_request": RANGE}),
    ("/lease/keepalive", {"ID": "1"}),
    ("/election/observe", {"name": "aw=="}),
]


class Lagging(LoneMember):
    """Authentication is on, and users are known. Entries that are committed later wait until
    `go_on`.
    """

    async def prepare(self) -> None:
        await self.start()
        await self.change(
            UserAddRequest("root", HASH),
            AuthUserGrantRoleRequest("root", "root"),
            AuthEnableRequest(),
            PutRequest(b"k", b"v"),
            PutRequest(b"k/1", b"v"),
        )
        self.driver.applies = False

    def fresh_token(self) -> str:
        letters = new_token_secret()
        request = AuthTokenRequest("root", digest_of(letters), self.auth.revision)
        self.parts.consensus.propose(request, lambda result: None, CLUSTER)
        return f"{letters}.{self.driver.commit_index}"

    def go_on(self) -> None:
        self.driver.applies = True
        self.driver.apply()


@pytest.fixture
async def member() -> AsyncIterator[Lagging]:
    member = Lagging()
    await member.prepare()
    yield member
    await member.stop()


async def turns(count: int = 30) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize(("path", "body"), CALLS)
async def test_a_fresh_token_is_waited_for(
    member: Lagging, path: str, body: dict[str, Any]
) -> None:
    asked = asyncio.create_task(member.ask(path, body, member.fresh_token()))
    await asyncio.sleep(0.02)
    assert not asked.done()
    member.go_on()
    status, answer = await asked
    assert (status, answer.get("error")) == (200, None)
    assert not answer.get("result", {}).get("canceled")


async def test_a_websocket_waits_for_its_token(member: Lagging) -> None:
    token = member.fresh_token()
    host, port = member.address
    asyncio.get_running_loop().call_later(0.02, member.go_on)
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://{host}:{port}/v3/watch", protocols=("Bearer", token)) as socket,
    ):
        await socket.send_str(json.dumps({"create_request": RANGE}))
        answer = json.loads((await socket.receive(5)).data)
    assert answer["result"]["created"] and "canceled" not in answer["result"]


@pytest.mark.parametrize("index", [0, 1, 10**18])
async def test_a_forged_token_is_rejected_once_leadership_is_confirmed(
    member: Lagging, index: int
) -> None:
    forged = f"{new_token_secret()}.{member.driver.commit_index + index}"
    status, answer = await member.ask("/kv/range", RANGE, forged)
    assert (status, answer["code"]) == (401, 16)


async def test_a_client_that_disconnects_meanwhile_is_not_served(member: Lagging) -> None:
    token = member.fresh_token()
    started = member.client_port.routes["/v3/kv/put"].method.started
    asked = asyncio.create_task(member.ask("/kv/put", {**RANGE, "value": "bmV3"}, token))
    await asyncio.sleep(0.02)
    asked.cancel()
    await asyncio.sleep(0.02)
    member.go_on()
    await turns()
    assert member.client_port.routes["/v3/kv/put"].method.started == started + 1
    assert member.parts.replica.store.range(b"k").kvs[0].value == b"v"


async def test_without_a_leader_a_fresh_token_is_eventually_rejected(member: Lagging) -> None:
    member.driver.confirms = False
    asked = asyncio.create_task(member.ask("/kv/range", RANGE, member.fresh_token()))
    while not asked.done():
        member.parts.consensus.reads.sweep(asyncio.get_running_loop().time() + 60, TimeoutError)
        await asyncio.sleep(0.01)
    status, answer = await asked
    assert (status, answer["code"]) == (401, 16)
    member.go_on()
