"""The auth service: users, roles, permissions, and the tokens that clients get for a password.

Each change is first written to the log. The apply module checks the permission of the client when
it executes the entry, so that all members decide with the same users and roles. Before a read, the
member asks the leader for the commit index, and waits until it has applied the entries up to this
index, as etcd does. A password is hashed or compared only in this service: neither the log nor
another member ever gets it.

A caller is the user who sent a request, or None while authentication is off. The auth revision
grows with each change of users, roles or permissions.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from typing import Any

from esker.node.api.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    InvalidArgument,
    NoPasswordUser,
)
from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.api.messages import (
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthRoleListResponse,
    AuthStatusResponse,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserGetRequest,
    AuthUserGetResponse,
    AuthUserListResponse,
    EmptyMessage,
)
from esker.node.apply.requests import AuthRequest, Caller
from esker.node.auth.access import AccessControl
from esker.node.auth.passwords import Passwords
from esker.node.auth.tokens import digest_of, new_token_secret
from esker.node.replication.consensus import Consensus
from esker.node.replication.validate import check
from esker.node.runtime.callbacks import Cancel, Done, wait_for_result
from esker.node.services.request_tasks import NextTurn


class AuthService:
    """Each method returns the response, or raises the error that the client gets. Only `change`
    passes the response or the error to a function `done`. `revision()` returns the current revision
    of the store.
    """

    def __init__(
        self,
        consensus: Consensus,
        revision: Callable[[], int],
        access: AccessControl,
        passwords: Passwords,
        next_turn: NextTurn,
    ) -> None:
        self._consensus = consensus
        self._revision = revision
        self._access = access
        self._users = access.store
        self._passwords = passwords
        self._next_turn = next_turn

    def change(self, request: AuthRequest, caller: Caller, done: Done) -> Cancel | None:
        """Propose a request without a password. A password must be hashed before it is proposed,
        so such requests have their own methods.
        """
        return self._consensus.propose(request, done, caller)

    # -- passwords

    async def authenticate(
        self, request: AuthenticateRequest, _caller: Caller
    ) -> AuthenticateResponse:
        token = await self.log_in(request.name, request.password)
        return AuthenticateResponse(self._revision(), token)

    async def log_in(self, name: str, password: str) -> str:
        """Compare the password with the user's password, and return a new token.

        Raise AuthNotEnabled, AuthFailed or NoPasswordUser if the user cannot log in. If users or
        roles change during the comparison, its result may be outdated, so the comparison is
        repeated.
        """
        access = self._access
        await wait_for_result(self._consensus.linearizable)
        while True:
            revision = access.revision
            await self._verify(name, password)
            if revision != access.revision:
                continue
            if access.signed is not None:
                return access.signed.sign(name, revision)
            letters = new_token_secret()
            request = AuthTokenRequest(name, digest_of(letters), revision)
            try:
                response = await self._consensus.ask(request)
            except AuthOldRevision:
                continue
            return f"{letters}.{response.index}"

    async def _verify(self, name: str, password: str) -> None:
        """Raise an error if the user cannot log in with this password. An unknown user takes as
        long as a wrong password, so the time does not show which users exist.
        """
        users = self._users
        if not users.enabled:
            raise AuthNotEnabled
        known = users.has_user(name)
        hashed = users.hashed_password_of(name) if known else b""
        if known and not hashed:
            raise NoPasswordUser
        if not await self._passwords.matches(password, hashed):
            raise AuthFailed

    async def user_add(self, request: AuthUserAddRequest, caller: Caller) -> Any:
        check(UserAddRequest(request.name))
        without = request.options is not None and request.options.no_password
        hashed = b"" if without else await self._hashed(request)
        return await self._consensus.ask(UserAddRequest(request.name, hashed), caller)

    async def user_change_password(
        self, request: AuthUserChangePasswordRequest, caller: Caller
    ) -> Any:
        """Change the password of a user. An empty password locks the user out, as in etcd, until
        the user gets another one.
        """
        check(UserChangePasswordRequest(request.name))
        if not request.password and not request.hashedPassword:
            request.password = new_token_secret()
        hashed = await self._hashed(request)
        changed = UserChangePasswordRequest(request.name, hashed)
        return await self._consensus.ask(changed, caller)

    async def _hashed(self, request: AuthUserAddRequest | AuthUserChangePasswordRequest) -> bytes:
        """Return the hash of the password, or the bcrypt hash that the client has sent in
        base64. An empty password is allowed.
        """
        if request.password or not request.hashedPassword:
            return await self._passwords.hash(request.password)
        try:
            hashed = b64decode(request.hashedPassword, validate=True)
        except ValueError:
            raise InvalidArgument("a hashed password that is not base64") from None
        self._passwords.check_client_hash(hashed)
        return hashed

    # -- reads

    async def status(self, _request: EmptyMessage, _caller: Caller) -> AuthStatusResponse:
        """Return whether authentication is on, and the auth revision. Every client may ask. A
        program that signs its own tokens (JWT) needs this revision, because each token contains
        it.
        """
        await wait_for_result(self._consensus.linearizable)
        return AuthStatusResponse(self._revision(), self._users.enabled, self._users.revision)

    async def user_get(self, request: AuthUserGetRequest, caller: Caller) -> AuthUserGetResponse:
        """Return the roles of a user. Only the user itself and root may ask."""
        revision = await self._newest()
        if caller is None or caller.user != request.name:
            self._access.require_root(caller)
        return AuthUserGetResponse(revision, self._users.roles_of(request.name))

    async def role_get(self, request: AuthRoleGetRequest, caller: Caller) -> AuthRoleGetResponse:
        """Return the permissions of a role. Only root and the users with this role may ask."""
        revision = await self._newest()
        if caller is None or request.role not in self._users.roles_of(caller.user):
            self._access.require_root(caller)
        return AuthRoleGetResponse(revision, self._users.permissions_of(request.role))

    async def user_list(self, _request: EmptyMessage, caller: Caller) -> AuthUserListResponse:
        revision = await self._newest()
        self._access.require_root(caller)
        return AuthUserListResponse(revision, self._users.users())

    async def role_list(self, _request: EmptyMessage, caller: Caller) -> AuthRoleListResponse:
        revision = await self._newest()
        self._access.require_root(caller)
        return AuthRoleListResponse(revision, self._users.roles())

    async def _newest(self) -> int:
        """Wait until this member knows the newest state, and return the revision of the store.

        After this, the caller must check the user's rights and read the data in the same turn of
        the event loop. Otherwise the rights might change in between.
        """
        await wait_for_result(self._consensus.linearizable)
        await self._next_turn()  # A list may have 100,000 names.
        return self._revision()
