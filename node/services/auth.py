"""The Auth service: users, roles, permissions and tokens.

Changes go through the log, and apply checks the caller's permission, so that all members decide
with the same users and roles. Reads are linearizable, as in etcd. Passwords are hashed and compared
only here: they never reach the log or another member.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from typing import Any

from esker.node.api.log_messages import AuthTokenRequest, UserAddRequest, UserChangePasswordRequest
from esker.node.apply.requests import AuthRequest, Caller
from esker.node.auth.access import AccessControl
from esker.node.auth.passwords import Passwords
from esker.node.auth.tokens import digest_of, new_token_secret
from esker.node.replication.consensus import Consensus
from esker.node.replication.validate import check
from esker.node.runtime.callbacks import Cancel, Done, wait_for_result
from esker.node.services.request_tasks import Checkpoint
from esker.protocol import messages as m
from esker.protocol.errors import (
    AuthFailed,
    AuthNotEnabled,
    AuthOldRevision,
    InvalidArgument,
    NoPasswordUser,
)


class AuthService:
    """`revision()` returns the store's current revision."""

    def __init__(
        self,
        consensus: Consensus,
        revision: Callable[[], int],
        access: AccessControl,
        passwords: Passwords,
        checkpoint: Checkpoint,
    ) -> None:
        self._consensus = consensus
        self._revision = revision
        self._access = access
        self._users = access.store
        self._passwords = passwords
        self._checkpoint = checkpoint

    def change(self, request: AuthRequest, caller: Caller, done: Done) -> Cancel | None:
        """Propose a request as it is. Requests with a password have their own methods."""
        return self._consensus.propose(request, done, caller)

    # -- passwords

    async def authenticate(
        self, request: m.AuthenticateRequest, _caller: Caller
    ) -> m.AuthenticateResponse:
        token = await self.log_in(request.name, request.password)
        return m.AuthenticateResponse(self._revision(), token)

    async def log_in(self, name: str, password: str) -> str:
        """Verify the password and return a new token.

        Raises AuthNotEnabled, AuthFailed or NoPasswordUser. If users or roles change during the
        verification, it is retried.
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
            secret = new_token_secret()
            request = AuthTokenRequest(name, digest_of(secret), revision)
            try:
                response = await self._consensus.ask(request)
            except AuthOldRevision:
                continue
            return f"{secret}.{response.index}"

    async def _verify(self, name: str, password: str) -> None:
        """An unknown user takes as long as a wrong password, so timing does not reveal names."""
        users = self._users
        if not users.enabled:
            raise AuthNotEnabled
        known = users.has_user(name)
        hashed = users.hashed_password_of(name) if known else b""
        if known and not hashed:
            raise NoPasswordUser
        if not await self._passwords.matches(password, hashed):
            raise AuthFailed

    async def user_add(self, request: m.AuthUserAddRequest, caller: Caller) -> Any:
        check(UserAddRequest(request.name))
        no_password = request.options is not None and request.options.no_password
        hashed = b"" if no_password else await self._hashed(request)
        return await self._consensus.ask(UserAddRequest(request.name, hashed), caller)

    async def user_change_password(
        self, request: m.AuthUserChangePasswordRequest, caller: Caller
    ) -> Any:
        """As in etcd, an empty password locks the user out until a new one is set."""
        check(UserChangePasswordRequest(request.name))
        if not request.password and not request.hashedPassword:
            request.password = new_token_secret()
        hashed = await self._hashed(request)
        changed = UserChangePasswordRequest(request.name, hashed)
        return await self._consensus.ask(changed, caller)

    async def _hashed(
        self, request: m.AuthUserAddRequest | m.AuthUserChangePasswordRequest
    ) -> bytes:
        """Hash the password, which may be empty, or return the bcrypt hash that the client sent."""
        if request.password or not request.hashedPassword:
            return await self._passwords.hash(request.password)
        try:
            hashed = b64decode(request.hashedPassword, validate=True)
        except ValueError:
            raise InvalidArgument("a hashed password that is not base64") from None
        self._passwords.check_client_hash(hashed)
        return hashed

    # -- reads

    async def status(self, _request: m.EmptyMessage, _caller: Caller) -> m.AuthStatusResponse:
        """Public, because a program that signs its own JWTs needs the auth revision for them."""
        await wait_for_result(self._consensus.linearizable)
        return m.AuthStatusResponse(self._revision(), self._users.enabled, self._users.revision)

    async def user_get(
        self, request: m.AuthUserGetRequest, caller: Caller
    ) -> m.AuthUserGetResponse:
        """Return a user's roles. Allowed for that user and for root."""
        revision = await self._catch_up()
        if caller is None or caller.user != request.name:
            self._access.require_root(caller)
        return m.AuthUserGetResponse(revision, self._users.roles_of(request.name))

    async def role_get(
        self, request: m.AuthRoleGetRequest, caller: Caller
    ) -> m.AuthRoleGetResponse:
        """Return a role's permissions. Allowed for its users and for root."""
        revision = await self._catch_up()
        if caller is None or request.role not in self._users.roles_of(caller.user):
            self._access.require_root(caller)
        return m.AuthRoleGetResponse(revision, self._users.permissions_of(request.role))

    async def user_list(self, _request: m.EmptyMessage, caller: Caller) -> m.AuthUserListResponse:
        revision = await self._catch_up()
        self._access.require_root(caller)
        return m.AuthUserListResponse(revision, self._users.users())

    async def role_list(self, _request: m.EmptyMessage, caller: Caller) -> m.AuthRoleListResponse:
        revision = await self._catch_up()
        self._access.require_root(caller)
        return m.AuthRoleListResponse(revision, self._users.roles())

    async def _catch_up(self) -> int:
        """Wait until this member is up to date, and return the store's revision.

        Check permissions and read the data without awaiting in between, or they could change.
        """
        await wait_for_result(self._consensus.linearizable)
        await self._checkpoint(0)  # A list may have 100,000 names.
        return self._revision()
