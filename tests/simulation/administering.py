"""A client that enables authentication and keeps changing users and roles under load."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from esker.node.api.log_messages import UserAddRequest, UserChangePasswordRequest
from esker.node.apply.requests import AuthRequest
from esker.protocol import errors
from esker.protocol.messages import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    Permission,
    RevisionResponse,
)
from esker.protocol.rpcs import Access
from tests.simulation.accounts import PASSWORDS, ROOT
from tests.simulation.history import History, Violation
from tests.simulation.sim_cluster import SimCluster
from tests.simulation.swarm import Options
from tests.simulation.workload import Client, auth_of

USERS = ("ann", "ben")
_ROLES = ("red", "blue")
_HASHES = tuple(PASSWORDS.values())
_PROOF_TRIES = 20

_TRY_AGAIN = (
    errors.UserEmpty,
    errors.InvalidAuthToken,
    errors.AuthOldRevision,
    errors.UnsupportedForLearner,
)
"""Errors that are unrelated to the request's content."""


class Administrator(Client):
    """Each run draws its own `_changes`, functions that return the requests for one change.

    `_granted` holds the ranges for which a role may have a permission.
    """

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name)
        self.timeout = options.client_timeout
        self.running = True
        self._keys = [b"k%02d" % number for number in range(options.keys)]
        self._granted: list[tuple[str, bytes, bytes]] = []
        kinds: list[Callable[[], list[AuthRequest]]] = [
            self._new_password,
            self._grant,
            self._revoke,
            self._give_role,
            self._take_role,
            self._new_user,
            self._new_role,
            self._off_and_on,
        ]
        self._changes = random.sample(kinds, random.randint(1, len(kinds)))
        self._pause = random.choice((0.05, 0.2, 1.0))

    async def run(self) -> None:
        await self._send_with_retry(self._beginning())
        while self.running:
            await self.random_sleep(self._pause)
            await self._send_with_retry(self.random.choice(self._changes)())
        await self._prove()

    async def _send_with_retry(self, requests: list[AuthRequest]) -> None:
        """Send the requests in order, retrying each until it succeeds or is rejected as invalid."""
        for request in requests:
            while self.running:
                result = await self._administer(request)
                rejected = isinstance(result, errors.RequestError)
                if isinstance(result, RevisionResponse) or (
                    rejected and not isinstance(result, _TRY_AGAIN)
                ):
                    break
                await self.random_sleep(0.1)

    async def _administer(self, request: AuthRequest) -> Any:
        return await self.send(
            self.pick(),
            "administer",
            request,
            lambda parts, caller, done: auth_of(parts).change(request, caller, done),
            Access.ROOT,
        )

    async def _prove(self) -> None:
        """Verify that root still has admin access after the faults."""
        for _ in range(_PROOF_TRIES):
            result = await self._administer(AuthRoleAddRequest("last"))
            if isinstance(result, RevisionResponse | errors.RoleExists):
                return
            await self.random_sleep(0.5)
        raise Violation(f"liveness: root cannot administer after healing: {result!r}")

    # -- kinds of change

    def _beginning(self) -> list[AuthRequest]:
        requests: list[AuthRequest] = [self._user(ROOT), AuthUserGrantRoleRequest(ROOT, ROOT)]
        for role in _ROLES:
            requests += [AuthRoleAddRequest(role), *self._grant(role)]
        for user, role in zip(USERS, _ROLES, strict=True):
            requests += [self._user(user), AuthUserGrantRoleRequest(user, role)]
        return [*requests, AuthEnableRequest()]

    def _user(self, name: str) -> UserAddRequest:
        return UserAddRequest(name, self.random.choice(_HASHES))

    def _new_password(self) -> list[AuthRequest]:
        name = self.random.choice((ROOT, *USERS))
        return [UserChangePasswordRequest(name, self.random.choice(_HASHES))]

    def _grant(self, role: str = "") -> list[AuthRequest]:
        """Grant access to many keys or all of them, since most client requests span several."""
        random = self.random
        role = role or random.choice(_ROLES)
        first, last = sorted((random.choice(self._keys), random.choice(self._keys)))
        span = random.choice(((first, b""), (first, last + b"\1"), (b"k", b"l"), (b"\0", b"\0")))
        self._granted.append((role, *span))
        return [
            AuthRoleGrantPermissionRequest(role, Permission(random.choice((0, 1, 2, 2, 2)), *span))
        ]

    def _revoke(self) -> list[AuthRequest]:
        return [AuthRoleRevokePermissionRequest(*self.random.choice(self._granted))]

    def _give_role(self) -> list[AuthRequest]:
        return [AuthUserGrantRoleRequest(self.random.choice(USERS), self.random.choice(_ROLES))]

    def _take_role(self) -> list[AuthRequest]:
        return [AuthUserRevokeRoleRequest(self.random.choice(USERS), self.random.choice(_ROLES))]

    def _new_user(self) -> list[AuthRequest]:
        """Delete a user and recreate it under the same name."""
        name = self.random.choice(USERS)
        role = self.random.choice(_ROLES)
        return [AuthUserDeleteRequest(name), self._user(name), AuthUserGrantRoleRequest(name, role)]

    def _new_role(self) -> list[AuthRequest]:
        """Delete a role and recreate it. Users of the old role do not inherit the new one."""
        role, user = self.random.choice(_ROLES), self.random.choice(USERS)
        made = [AuthRoleDeleteRequest(role), AuthRoleAddRequest(role), *self._grant(role)]
        return [*made, AuthUserGrantRoleRequest(user, role)]

    def _off_and_on(self) -> list[AuthRequest]:
        return [AuthDisableRequest(), AuthEnableRequest()]
