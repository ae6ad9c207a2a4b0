"""Identifies the user behind a request, and authorizes requests that bypass the log.

Users, roles and permissions are replicated (`node.apply.auth_store`), and every change to them
increments the auth revision. A write is authorized when its entry is applied. A read has no entry,
so the member checks permissions, reads, and then verifies that the auth revision has not changed.
If it has, the client gets an error instead of the result.

A `Caller` is a user plus the auth revision at which the member identified that user.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from esker.node.apply.auth_store import AuthStore
from esker.node.apply.requests import Caller, Identity
from esker.node.auth.tokens import SimpleTokens
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import LeaseRevokeRequest, RangeRequest, TxnRequest

log = logging.getLogger("esker.auth")

if TYPE_CHECKING:
    from esker.node.auth.jwt import SignedTokens
    from esker.node.config.settings import NodeConfig
    from esker.node.runtime.callbacks import Done


class AccessControl(Feature):
    """Identifies this member's clients and checks their permissions.

    `signed` issues and verifies JWTs, and is None unless --auth-token selects them.
    """

    def __init__(self, config: NodeConfig, store: AuthStore, applied: Callable[[], int]) -> None:
        """`applied()` returns this member's applied index."""
        self.store = store
        self._simple = SimpleTokens(
            store, config.auth_token_ttl, asyncio.get_running_loop().time, applied
        )
        self.signed = _signed_tokens(config, store)
        self._tokens = self.signed or self._simple
        store.token_observers.append(self._simple.admit)

    @property
    def enabled(self) -> bool:
        return self.store.enabled

    @property
    def revision(self) -> int:
        return self.store.revision

    def sweep(self) -> None:
        """Delete expired tokens. Call periodically."""
        self._simple.sweep()

    def metrics(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "etcd_debugging_auth_revision", "Current auth revision.", self.revision
        )

    # -- identification

    def identify(self, token: str, common_name: str) -> Identity:
        """Return the token's user or, without a token, the user named by the client certificate.

        Raises UserEmpty if there is neither, InvalidAuthToken or AuthOldRevision for a bad token,
        and PermissionDenied if the certificate names an unknown user.
        """
        if token:
            return self._tokens.identify(token)
        if not common_name:
            raise errors.UserEmpty
        if not self.store.has_user(common_name):
            raise errors.PermissionDenied
        return Identity(common_name, self.store.revision)

    def ahead(self, token: str) -> bool:
        """Whether the member must apply more entries before it can verify this token."""
        return bool(token) and self._tokens.ahead(token)

    def current(self, caller: Caller) -> Caller:
        """Return `caller` with the current auth revision.

        Raises AuthOldRevision if the token has been invalidated, because a request must not outlive
        its token.
        """
        store = self.store
        if caller is None or not caller.user or caller.revision >= store.revision:
            return caller
        if not self._tokens.survives_auth_changes or not store.is_login_valid(*caller):
            raise errors.AuthOldRevision
        return Identity(caller.user, store.revision)

    # -- authorization of requests that bypass the log

    def require_root(self, identity: Caller) -> None:
        """Raise PermissionDenied unless the user has the root role, or UserEmpty if there is no
        user. Does nothing while authentication is disabled.
        """
        if not self.enabled:
            return
        if identity is None:
            raise errors.UserEmpty
        # An empty user name is a member acting on its own behalf, which has root's permissions.
        if identity.user and not self.store.is_root(identity.user):
            raise errors.PermissionDenied

    def check_read(self, caller: Caller, request: RangeRequest | TxnRequest) -> None:
        """Raise PermissionDenied unless `caller` may read these keys now. Raises UserEmpty if
        there is no user, and AuthOldRevision if the token has been invalidated.
        """
        self.store.check(self.current(caller), request)

    def check_range(self, identity: Caller, key: bytes, range_end: bytes) -> None:
        """Like `check_read`, for the keys in [key, range_end)."""
        self.check_read(identity, RangeRequest(key, range_end))

    def check_lease(self, identity: Caller, lease: int) -> None:
        """Like `check_read`, but requires write permission on every key attached to `lease`.

        A lease may have 100,000 keys and hundreds of concurrent renewals, so the result is cached
        until any key is attached to a lease or detached.
        """
        self.store.check(identity, LeaseRevokeRequest(lease))

    def check_keys(self, identity: Caller, keys: Collection[bytes]) -> None:
        """Like `check_read`, for each of `keys`."""
        store = self.store
        if not store.enabled:
            return
        identity = self.current(identity)
        if identity is None:
            raise errors.UserEmpty
        if not identity.user:
            return
        if not store.permission_set_of(identity.user).read.contains_all(keys):
            raise errors.PermissionDenied

    def fail_if_auth_changed(self, done: Done) -> Done:
        """Wrap `done` so that it receives AuthOldRevision instead of the result if, in the
        meantime, the auth revision changed or authentication was enabled or disabled.
        """
        store = self.store
        before = store.enabled, store.revision

        def checked(result: object) -> None:
            same = before == (store.enabled, store.revision)
            done(result if same else errors.AuthOldRevision())

        return checked


def _signed_tokens(config: NodeConfig, store: AuthStore) -> SignedTokens | None:
    if config.auth_token == "simple":
        return None
    # Imported here because the cryptography package is slow to import.
    from esker.node.auth.jwt import SignedTokens
    from esker.node.config.jwt_option import read_signing

    signing = read_signing(config.auth_token)
    if signing.weak_secret:
        log.warning("the JWT signing secret is too short", extra={"method": signing.method})
    return SignedTokens(store, signing, time.time)
