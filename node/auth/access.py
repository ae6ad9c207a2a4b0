"""Access control on one member: which user sent a request, and which keys that user may read.

Users, roles and permissions are replicated (`node.apply.auth_store`). The auth revision is a number
that grows with each change of them. The apply module checks the permissions of a write when it
executes the write's log entry. A read has no log entry, so this module checks it: the member checks
the user's permissions, reads, and then checks that the auth revision is still the same. If the auth
revision has changed, the client gets an error instead of the result.

A caller is the user who sent a request, together with the auth revision at which a member
identified that user. A `done` callback is a function that receives the result of a request, or its
error.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from esker.node.api import errors
from esker.node.api.messages import LeaseRevokeRequest, RangeRequest, TxnRequest
from esker.node.apply.auth_store import AuthStore
from esker.node.apply.requests import Caller, Identity
from esker.node.auth.tokens import SimpleTokens

log = logging.getLogger("esker.auth")

if TYPE_CHECKING:
    from esker.node.auth.jwt import SignedTokens
    from esker.node.config.settings import NodeConfig
    from esker.node.runtime.callbacks import Done


class AccessControl:
    """Identifies the users of this member's clients, and checks their permissions.

    `signed` makes and recognises signed tokens (JWT). It is None unless the settings ask for them.
    """

    def __init__(self, config: NodeConfig, store: AuthStore, applied: Callable[[], int]) -> None:
        """`applied()` returns the index of the newest entry that this member has applied."""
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
        """Return the auth revision."""
        return self.store.revision

    def sweep(self) -> None:
        """Delete expired tokens. Call this from time to time."""
        self._simple.sweep()

    # -- which user sent a request

    def identify(self, token: str, common_name: str) -> Identity:
        """Return the user of a token. Without a token, return the user that a certificate names.

        Raises UserEmpty without either of them, InvalidAuthToken or AuthOldRevision for a token
        that is not valid, and PermissionDenied when the certificate names an unknown user.
        """
        if token:
            return self._tokens.identify(token)
        if not common_name:
            raise errors.UserEmpty
        if not self.store.has_user(common_name):
            raise errors.PermissionDenied
        return Identity(common_name, self.store.revision)

    def ahead(self, token: str) -> bool:
        """Return whether the token is newer than this member's state. Then the member must apply
        more entries before it can check the token.
        """
        return bool(token) and self._tokens.ahead(token)

    def current(self, caller: Caller) -> Caller:
        """Return `caller` with the present auth revision.

        Raises AuthOldRevision when the user's token is no longer valid. A request is never valid
        for longer than the token that it came with.
        """
        store = self.store
        if caller is None or not caller.user or caller.revision >= store.revision:
            return caller
        if not self._tokens.lasting or not store.is_login_valid(*caller):
            raise errors.AuthOldRevision
        return Identity(caller.user, store.revision)

    # -- the permissions of requests that have no log entry

    def require_root(self, identity: Caller) -> None:
        """Raise PermissionDenied unless the user has the role root, and UserEmpty if there is no
        user. While authentication is off, do nothing.
        """
        if not self.enabled:
            return
        if identity is None:
            raise errors.UserEmpty
        # The members themselves, whose user name is empty, have all rights of root.
        if identity.user and not self.store.is_root(identity.user):
            raise errors.PermissionDenied

    def check_read(self, caller: Caller, request: RangeRequest | TxnRequest) -> None:
        """Raise PermissionDenied unless `caller` may read these keys now. Raises UserEmpty if
        there is no user, and AuthOldRevision if the user's token is no longer valid.
        """
        self.store.check(self.current(caller), request)

    def check_range(self, identity: Caller, key: bytes, range_end: bytes) -> None:
        """Raise an error, as `check_read` does, unless the user may read all keys of [key,
        range_end).
        """
        self.check_read(identity, RangeRequest(key, range_end))

    def check_lease(self, identity: Caller, lease: int) -> None:
        """Raise an error, as `check_read` does, unless the user may write all keys of `lease`.

        A lease may have 100,000 keys, and a client may send hundreds of renewals at once. So the
        result for a lease is kept until a key is attached to a lease or detached.
        """
        self.store.check(identity, LeaseRevokeRequest(lease))

    def check_keys(self, identity: Caller, keys: Collection[bytes]) -> None:
        """Raise an error, as `check_read` does, unless the user may read all of `keys`."""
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
        """Return a callback that passes the result on to `done`. It passes on AuthOldRevision
        instead if users, roles or permissions have changed since this call, or if authentication
        was switched on or off.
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
    # Import this only if the setting asks for it: the cryptography package takes long to import.
    from esker.node.auth.jwt import SignedTokens
    from esker.node.config.jwt_option import read_signing

    signing = read_signing(config.auth_token)
    if signing.guessable:
        log.warning("the secret that signs tokens is short", extra={"method": signing.method})
    return SignedTokens(store, signing, time.time)
