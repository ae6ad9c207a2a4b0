"""Simple tokens, with a fake clock."""

from __future__ import annotations

import re

import pytest

from esker.node.api.errors import InvalidAuthToken
from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.api.messages import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthUserDeleteRequest,
)
from esker.node.apply.requests import Identity
from esker.node.apply.responses import AuthTokenResponse
from esker.node.auth.tokens import SimpleTokens, digest_of, new_token_secret
from tests.unit.node.apply_fixture import Machine
from tests.unit.node.auth_fixture import HASH, add_user, done, switch_on

TTL = 300


class Member:
    """A member with users root and alice, its tokens, and its clock."""

    def __init__(self) -> None:
        self.machine = Machine()
        switch_on(self.machine)
        add_user(self.machine, "alice")
        self.now = 1000.0
        self.tokens = SimpleTokens(
            self.machine.auth, TTL, lambda: self.now, lambda: self.machine.index
        )

        self.machine.auth.token_observers.append(self.tokens.admit)

    def record_login(self, user: str) -> str:
        letters = new_token_secret()
        request = AuthTokenRequest(user, digest_of(letters), self.machine.auth.revision)
        response = self.machine.apply(request, Identity("", 0))
        assert response == AuthTokenResponse(self.machine.index)
        self.tokens.check_invariants()
        return f"{letters}.{self.machine.index}"

    def knows(self, token: str) -> bool:
        try:
            return bool(self.tokens.identify(token).user)
        except InvalidAuthToken:
            return False


def test_token_secret_is_random() -> None:
    letters = {new_token_secret() for _ in range(100)}
    assert len(letters) == 100
    assert all(re.fullmatch(r"[A-Za-z]{16}", each) for each in letters)


def test_token_can_be_ahead_of_the_member() -> None:
    member = Member()
    token = member.record_login("alice")
    letters, index = token.split(".")
    assert not member.tokens.ahead(token)
    assert member.tokens.ahead(f"{letters}.{int(index) + 1}")
    assert member.tokens.ahead(f"{letters}.{10**18}")
    for other in (
        "",
        letters,
        f"{letters}.",
        f"{letters}.-1",
        f"x.{index}9",
        f"{letters}.{10**19}",
    ):
        assert not member.tokens.ahead(other)
    assert not member.knows(f"{letters}.{int(index) + 1}")


def test_token_reflects_the_current_auth_revision() -> None:
    member = Member()
    token = member.record_login("alice")
    revision = member.machine.auth.revision
    assert member.tokens.identify(token) == Identity("alice", revision)
    done(member.machine, AuthRoleAddRequest("another"))
    assert member.tokens.identify(token) == Identity("alice", revision + 1)


def test_use_extends_a_tokens_ttl() -> None:
    member = Member()
    used, unused = member.record_login("alice"), member.record_login("alice")
    member.now += TTL - 1
    assert member.knows(used)
    member.now += 1
    assert not member.knows(unused)
    member.now += TTL - 2
    assert member.knows(used)
    member.now += TTL
    assert not member.knows(used)
    assert len(member.tokens._known) == 0


def test_sweep_deletes_expired_tokens() -> None:
    member = Member()
    for _ in range(1500):
        member.record_login("alice")
    member.now += TTL / 2
    fresh = member.record_login("root")
    member.tokens.sweep()
    assert len(member.tokens._known) == 1501
    member.now += TTL / 2
    member.tokens.sweep()
    assert len(member.tokens._known) == 501, "a bounded number at a time"
    member.tokens.sweep()
    assert len(member.tokens._known) == 1
    assert member.knows(fresh)
    member.tokens.check_invariants()


@pytest.mark.parametrize(
    "requests",
    [
        [UserChangePasswordRequest("alice", HASH)],
        [AuthUserDeleteRequest("alice")],
        [AuthUserDeleteRequest("alice"), UserAddRequest("alice", HASH)],
        [AuthDisableRequest()],
        [AuthDisableRequest(), AuthEnableRequest()],
    ],
)
def test_changes_that_invalidate_a_token(requests: list[object]) -> None:
    member = Member()
    token = member.record_login("alice")
    assert member.knows(token)
    done(member.machine, *requests)  # type: ignore[arg-type]
    assert not member.knows(token)


def test_token_survives_unrelated_changes() -> None:
    member = Member()
    token = member.record_login("alice")
    done(
        member.machine,
        UserChangePasswordRequest("root", HASH),
        UserAddRequest("bob", HASH),
        AuthUserDeleteRequest("bob"),
        AuthRoleAddRequest("r"),
    )
    assert member.knows(token)


@pytest.mark.parametrize(
    "forged",
    ["", "x", "abcdefghijklmnop.7", "\xe9\xe9.7", "\udcff.7", "a" * 100_000, "Bearer x", "\0"],
)
def test_invalid_tokens_are_rejected(forged: str) -> None:
    member = Member()
    token = member.record_login("alice")
    for text in (forged, token[:-1], token + " ", token.lower()):
        assert not member.knows(text)
    assert member.knows(token)


def test_token_secret_is_not_stored() -> None:
    member = Member()
    token = member.record_login("alice")
    assert token not in repr(vars(member.tokens))
