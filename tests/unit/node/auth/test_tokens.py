"""Simple tokens, with a fake clock."""

from __future__ import annotations

import re

from esker.node.api.log_messages import AuthTokenRequest, UserChangePasswordRequest
from esker.node.apply.requests import Identity
from esker.node.apply.responses import AuthTokenResponse
from esker.node.auth.tokens import SimpleTokens, digest_of, new_token_secret
from esker.protocol.errors import InvalidAuthToken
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


def test_a_token_ends_with_the_password_of_its_user() -> None:
    member = Member()
    alice, root = member.record_login("alice"), member.record_login("root")
    done(member.machine, UserChangePasswordRequest("alice", HASH))
    assert (member.knows(alice), member.knows(root)) == (False, True)


def test_invalid_tokens_are_rejected() -> None:
    member = Member()
    token = member.record_login("alice")
    for text in ("", "\udcff.7", token[:-1], token + "0", token + " ", token.lower()):
        assert not member.knows(text)
    assert member.knows(token)


def test_token_secret_is_not_stored() -> None:
    member = Member()
    token = member.record_login("alice")
    assert token not in repr(vars(member.tokens))
