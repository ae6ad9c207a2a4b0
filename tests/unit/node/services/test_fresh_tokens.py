"""A token that another member has just issued: a member that has not applied its entry waits for
it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from esker.node.api.log_messages import AuthTokenRequest
from esker.node.apply.requests import CLUSTER
from esker.node.auth.tokens import digest_of, new_token_secret
from esker.protocol.messages import PutRequest
from tests.unit.node.auth_fixture import ENABLE_AUTH
from tests.unit.node.lone_member import LoneMember
from tests.waiting import until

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
    `driver.resume`.
    """

    async def prepare(self) -> None:
        await self.start()
        await self.change(*ENABLE_AUTH, PutRequest(b"k", b"v"), PutRequest(b"k/1", b"v"))
        self.driver.applies = False
        self.driver.confirm = Mock(wraps=self.driver.confirm)

    def fresh_token(self) -> str:
        letters = new_token_secret()
        request = AuthTokenRequest("root", digest_of(letters), self.auth.revision)
        self.parts.consensus.propose(request, lambda result: None, CLUSTER)
        return f"{letters}.{self.driver.commit_index}"

    async def wait_for_catch_up(self) -> None:
        """Return once a request has started to wait for its token's entry."""
        await until(lambda: self.driver.confirm.called)


@pytest.fixture
async def member() -> AsyncIterator[Lagging]:
    member = Lagging()
    await member.prepare()
    yield member
    await member.stop()


@pytest.mark.parametrize(("path", "body"), CALLS)
async def test_a_fresh_token_is_waited_for(
    member: Lagging, path: str, body: dict[str, Any]
) -> None:
    pending = asyncio.create_task(member.ask(path, body, member.fresh_token()))
    await member.wait_for_catch_up()
    assert not pending.done()
    member.driver.resume()
    status, response = await pending
    assert (status, response.get("error")) == (200, None)
    assert not response.get("result", {}).get("canceled")


@pytest.mark.parametrize("index", [0, 1, 10**18])
async def test_a_forged_token_is_rejected_once_leadership_is_confirmed(
    member: Lagging, index: int
) -> None:
    forged = f"{new_token_secret()}.{member.driver.commit_index + index}"
    status, response = await member.ask("/kv/range", RANGE, forged)
    assert (status, response["code"]) == (401, 16)


async def test_a_client_that_disconnects_meanwhile_is_not_served(member: Lagging) -> None:
    token = member.fresh_token()
    started = member.client_port.api.routes["/v3/kv/put"].method.started
    pending = asyncio.create_task(member.ask("/kv/put", {**RANGE, "value": "bmV3"}, token))
    await member.wait_for_catch_up()
    pending.cancel()
    await until(lambda: not member.client_port.http.clients.connections.open)
    member.driver.resume()
    assert (await member.ask("/kv/range", RANGE, token))[0] == 200
    assert member.client_port.api.routes["/v3/kv/put"].method.started == started + 1
    assert member.parts.replica.store.view().range(b"k").kvs[0].value == b"v"


async def test_without_a_leader_a_fresh_token_is_eventually_rejected(member: Lagging) -> None:
    member.driver.confirms = False
    pending = asyncio.create_task(member.ask("/kv/range", RANGE, member.fresh_token()))
    while not pending.done():
        member.parts.consensus.reads.sweep(asyncio.get_running_loop().time() + 60, TimeoutError)
        await asyncio.sleep(0.01)
    status, response = await pending
    assert (status, response["code"]) == (401, 16)
    member.driver.resume()
