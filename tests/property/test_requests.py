"""Any request to any path: the answer follows the API contract, and the member goes on.

The bodies are made from the types of the messages. Most fields are valid, and some contain random
values. One member gets the requests one after the other, so each request meets the users, leases,
locks and watches that earlier ones have made.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import typing
from enum import IntEnum
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.node.api.log_messages import UserAddRequest
from esker.node.api.messages import (
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserGrantRoleRequest,
    Permission,
    PermissionType,
)
from esker.node.services.methods import Duplex, ServerStream, Unary
from tests.examples import examples
from tests.unit.node.auth_fixture import HASH
from tests.unit.node.lone_member import LoneMember

UNKNOWN = 2
"""Locks and elections answer each error with this code, and so does a login without a password."""
NEVER = (12, 13)
DEPTH_MAX = 3
WHO = ["", "root", "ann", "bogus"]
USERS = [
    *(UserAddRequest("root", HASH), AuthUserGrantRoleRequest("root", "root")),
    *(
        UserAddRequest("ann", HASH),
        AuthRoleAddRequest("own"),
        AuthUserGrantRoleRequest("ann", "own"),
    ),
    AuthRoleGrantPermissionRequest("own", Permission(PermissionType.READWRITE, b"a", b"b")),
    AuthEnableRequest(),
]

KEYS = st.sampled_from([b"", b"\0", b"a", b"b", b"a/7", b"z" * 300])
TEXTS = st.sampled_from(["", "root", "ann", "x" * 256, "\0", "\ud800", "é", "http://a:1", "3.5.0"])
NUMBERS = st.sampled_from([0, 1, 2, 7, -1, 60, 2**31, 2**63 - 1, -(2**63), "1", "7", "-1"])
JUNK = st.sampled_from(
    [None, True, 1.5, 2**64, -(2**70), "x", "*", [], {}, [None], [[]], {"key": {}}, "9" * 400]
)


def values(kind: Any, depth: int = 0) -> st.SearchStrategy[Any]:
    """JSON values that a field of this type accepts."""
    arms = [arm for arm in typing.get_args(kind) if arm is not type(None)]
    if typing.get_origin(kind) is list:
        return st.lists(fields(arms[0], depth), max_size=3)
    if arms:
        return fields(arms[0], depth)
    if kind is bytes:
        return KEYS.map(lambda key: base64.b64encode(key).decode())
    if kind is bool:
        return st.booleans()
    if isinstance(kind, type) and issubclass(kind, IntEnum):
        return st.sampled_from([0, 1, 2, 9, *(each.name for each in kind)])
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return messages(kind, depth + 1)
    return NUMBERS if kind is int else TEXTS


def fields(kind: Any, depth: int) -> st.SearchStrategy[Any]:
    return st.integers(0, 19).flatmap(lambda die: JUNK if die == 0 else values(kind, depth))


def messages(kind: type, depth: int = 0) -> st.SearchStrategy[dict[str, Any]]:
    if depth > DEPTH_MAX:
        return st.just({})
    types = typing.get_type_hints(kind)
    return st.fixed_dictionaries(
        {}, optional={name: fields(types[name], depth) for name in kind.__struct_fields__}
    )


async def routes() -> dict[str, tuple[type, type]]:
    """The kind of method and the type of its requests, by path."""
    return {
        path[3:]: (type(route.method), route.method.request)
        for path, route in LoneMember().client_port.routes.items()
        if path.startswith("/v3/")
    }


ROUTES = asyncio.run(routes())
CALLS = st.sampled_from(sorted(ROUTES)).flatmap(
    lambda path: st.tuples(
        st.just(path), messages(ROUTES[path][1]), st.booleans(), st.sampled_from(WHO)
    )
)


async def heard(member: LoneMember, path: str, body: Any, *, simple: bool, token: str) -> None:
    """Send a request, and check the answer. A stream or a lock may send none while the test
    waits.
    """
    try:
        async with asyncio.timeout(0.05):
            headers = {} if simple else {"Connection": "close"}
            status, answer = await member.ask(path, body, token, **headers)
    except (TimeoutError, asyncio.IncompleteReadError):
        return
    error = answer.get("error")
    if status == 200:
        assert error is None or ROUTES[path][0] is not Unary, answer
        return
    code = error["code"] if isinstance(error, dict) else answer["code"]
    assert code not in NEVER, (path, body, answer)
    assert 400 <= status < 500 or code in (UNKNOWN, 14), (path, body, answer)


def test_every_path_is_tested() -> None:
    kinds = [kind for kind, _ in ROUTES.values()]
    assert (kinds.count(Duplex), kinds.count(ServerStream)) == (2, 2)
    assert kinds.count(Unary) > 40


@pytest.mark.extended
@settings(max_examples=examples(60), deadline=None)
@given(calls=st.lists(CALLS, min_size=1, max_size=12), auth=st.booleans())
def test_any_requests(calls: list[tuple[str, Any, bool, str]], auth: bool) -> None:
    complaints: list[logging.LogRecord] = []
    handler = logging.Handler(logging.ERROR)
    handler.emit = complaints.append  # type: ignore[method-assign]
    logging.getLogger().addHandler(handler)

    async def run() -> None:
        strange: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, what: strange.append(what))
        member = LoneMember()
        await member.start()
        tokens = {"": "", "bogus": "bogus.7"}
        if auth:
            await member.change(*USERS)
            tokens |= {user: await member.record_login(user) for user in ("root", "ann")}
        for path, body, simple, who in calls:
            await heard(member, path, body, simple=simple, token=tokens.get(who, ""))
        await asyncio.sleep(0.01)
        await member.stop()
        assert strange == []

    try:
        asyncio.run(run())
    finally:
        logging.getLogger().removeHandler(handler)
    assert [record.getMessage() for record in complaints] == []
