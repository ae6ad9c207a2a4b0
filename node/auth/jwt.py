"""Signed tokens (JWT): a member recognises a token by its signature. So the members need not store
a list of tokens, and other programs can create tokens, too.

The flag is the same as in etcd:
`--auth-token=jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=10m`. The content of a token, its
claims, is also the same: `username`, `revision`, `exp`. `revision` is the auth revision, a number
that grows with each change of users, roles and permissions. A token is valid until it expires, or
until the auth revision changes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import jwt
import msgspec
from jwt.algorithms import HMACAlgorithm

from esker.node.api.errors import AuthOldRevision, InvalidAuthToken, VerifyOnly
from esker.node.apply.requests import Identity
from esker.node.config.jwt_option import HMAC_METHODS, Signing

if TYPE_CHECKING:
    from esker.node.apply.auth_store import AuthStore

TOKEN_BYTES_MAX = 8 << 10
"""The tokens of a member have a few hundred bytes. A longer text is refused without parsing."""

_REVISION_MAX = 2**63 - 1
_CACHED_TOKENS_MAX = 4096


class TokenClaims(msgspec.Struct, omit_defaults=True):
    """The content of a token. `exp` is the time at which it expires, and `nbf` the time before
    which it is not valid, in seconds since 1970. Programs in Go may write the numbers as floats.
    """

    username: str
    revision: int | float
    exp: int | float
    nbf: int | float = 0


class _AnyLengthHmac(HMACAlgorithm):
    """HMAC with a secret of any length, as in etcd. If the secret is short, the member logs a
    warning when it starts.
    """

    def check_key_length(self, key: Any) -> None:
        return None


class SignedTokens:
    """Creates and checks the tokens of one signing method.

    `lasting` is False, because a token ends when users, roles or permissions change. Verified
    claims are cached, because verifying a signature takes longer than serving a request.
    """

    lasting = False

    def __init__(self, store: AuthStore, signing: Signing, wall: Callable[[], float]) -> None:
        self._store = store
        self._signing = signing
        self._wall = wall
        self._codec = jwt.PyJWS(algorithms=[signing.method])
        if signing.method in HMAC_METHODS:
            digest = getattr(HMACAlgorithm, f"SHA{signing.method[2:]}")
            self._codec.unregister_algorithm(signing.method)
            self._codec.register_algorithm(signing.method, _AnyLengthHmac(digest))
        self._cached_claims = lru_cache(_CACHED_TOKENS_MAX)(self._read)

    def sign(self, user: str, revision: int) -> str:
        """Return a token for `user` at the auth revision `revision`. Raises VerifyOnly if there
        is no private key.
        """
        signing = self._signing
        if signing.private is None:
            raise VerifyOnly
        claims = TokenClaims(user, revision, int(self._wall() + signing.ttl_seconds))
        return self._codec.encode(
            msgspec.json.encode(claims), signing.private, algorithm=signing.method
        )

    def identify(self, token: str) -> Identity:
        """Return the user of a token. Raises InvalidAuthToken or AuthOldRevision."""
        claims = self._cached_claims(token)
        if not claims.nbf <= self._wall() < claims.exp:
            raise InvalidAuthToken
        if claims.revision < self._store.revision:
            raise AuthOldRevision
        if not self._store.has_user(claims.username):
            raise InvalidAuthToken
        return Identity(claims.username, int(claims.revision))

    def ahead(self, token: str) -> bool:
        """Return whether the token has an auth revision that this member has not applied yet."""
        try:
            claims = self._cached_claims(token)
        except InvalidAuthToken:
            return False
        return claims.revision > self._store.revision

    def _read(self, token: str) -> TokenClaims:
        """Return the claims of a token. Raises InvalidAuthToken if its signature or its content
        is wrong.
        """
        if len(token) > TOKEN_BYTES_MAX:
            raise InvalidAuthToken
        method = self._signing.method
        try:
            payload = self._codec.decode(token, self._signing.public, algorithms=[method])
            claims = msgspec.json.decode(payload, type=TokenClaims)
        except (jwt.PyJWTError, ValueError, RecursionError):
            raise InvalidAuthToken from None
        if not claims.username or not 0 < claims.revision <= _REVISION_MAX:
            raise InvalidAuthToken
        return claims
