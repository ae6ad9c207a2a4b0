"""JSON Web Tokens. Members verify them by signature and store nothing, so other programs can issue
tokens too.

The flag is etcd's: `--auth-token=jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=10m`. So are
the claims: `username`, `revision` (the auth revision) and `exp`. A token is valid until it expires
or the auth revision changes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import jwt
import msgspec
from jwt.algorithms import HMACAlgorithm

from esker.node.apply.requests import Identity
from esker.node.config.jwt_option import HMAC_METHODS, Signing
from esker.protocol.errors import AuthOldRevision, InvalidAuthToken, VerifyOnly

if TYPE_CHECKING:
    from esker.node.apply.auth_store import AuthStore

TOKEN_BYTES_MAX = 8 << 10
"""Real tokens are a few hundred bytes. Anything longer than this is rejected without parsing."""

_REVISION_MAX = 2**63 - 1
_CACHED_TOKENS_MAX = 4096


class TokenClaims(msgspec.Struct, omit_defaults=True):
    """`exp` (expiry) and `nbf` (not before) are Unix times. Go programs may send floats."""

    username: str
    revision: int | float
    exp: int | float
    nbf: int | float = 0


class _AnyLengthHmac(HMACAlgorithm):
    """HMAC that accepts a secret of any length, as etcd does. A short one is logged at startup."""

    def check_key_length(self, key: Any) -> None:
        return None


class SignedTokens:
    """Issues and verifies JWTs with one signing method.

    Verified claims are cached, because verifying a signature takes longer than serving a request.
    """

    survives_auth_changes = False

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
        """Issue a token at auth revision `revision`. Raises VerifyOnly without a private key."""
        signing = self._signing
        if signing.private is None:
            raise VerifyOnly
        claims = TokenClaims(user, revision, int(self._wall() + signing.ttl_seconds))
        return self._codec.encode(
            msgspec.json.encode(claims), signing.private, algorithm=signing.method
        )

    def identify(self, token: str) -> Identity:
        """Return the token's user. Raises InvalidAuthToken or AuthOldRevision."""
        claims = self._cached_claims(token)
        if not claims.nbf <= self._wall() < claims.exp:
            raise InvalidAuthToken
        if claims.revision < self._store.revision:
            raise AuthOldRevision
        if not self._store.has_user(claims.username):
            raise InvalidAuthToken
        return Identity(claims.username, int(claims.revision))

    def ahead(self, token: str) -> bool:
        """Whether this member has yet to apply the token's auth revision."""
        try:
            claims = self._cached_claims(token)
        except InvalidAuthToken:
            return False
        return claims.revision > self._store.revision

    def _read(self, token: str) -> TokenClaims:
        """Verify a token and return its claims. Raises InvalidAuthToken."""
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
