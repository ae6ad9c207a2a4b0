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
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate
from jwt.algorithms import HMACAlgorithm

from esker.node import flags
from esker.node.apply.errors import AuthOldRevision, InvalidAuthToken, VerifyOnly
from esker.node.apply.requests import Identity

if TYPE_CHECKING:
    from esker.node.apply.auth_store import AuthStore

TTL_SECONDS = 300.0
TOKEN_BYTES_MAX = 8 << 10
"""The tokens of a member have a few hundred bytes. A longer text is refused without parsing."""

_REVISION_MAX = 2**63 - 1
_REMEMBERED_MAX = 4096

_RSA = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_CURVES = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}
_HMAC = ("HS256", "HS384", "HS512")
METHODS = (*_RSA, *_CURVES, *_HMAC, "EdDSA")


class TokenClaims(msgspec.Struct, omit_defaults=True):
    """The content of a token. `exp` is the time at which it expires, and `nbf` the time before
    which it is not valid, in seconds since 1970. Programs in Go may write the numbers as floats.
    """

    username: str
    revision: int | float
    exp: int | float
    nbf: int | float = 0


@dataclass(frozen=True)
class Signing:
    """A signing method and its keys. If `private` is None, this member can check tokens, but
    cannot create them.
    """

    method: str
    public: Any
    private: Any
    ttl_seconds: float = TTL_SECONDS

    @property
    def guessable(self) -> bool:
        """Whether the secret is shorter than the method's hash, and so too easy to guess (RFC
        7518, 3.2).
        """
        return self.method in _HMAC and 8 * len(self.private) < int(self.method[2:])


def read_signing(text: str) -> Signing:
    """Read the value of --auth-token and the files that it names. Raises ValueError, whose text
    describes the fault.
    """
    kind, *words = text.split(",")
    assert kind == "jwt", kind
    options: dict[str, str] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if name not in ("sign-method", "pub-key", "priv-key", "ttl") or not equals:
            raise ValueError(f"{word!r} is none of sign-method=, pub-key=, priv-key=, ttl=")
        if name in options:
            raise ValueError(f"{name} is given twice")
        options[name] = value
    method = options.get("sign-method", "")
    if method not in METHODS:
        raise ValueError(f"sign-method {method!r} is not one of {', '.join(METHODS)}")
    ttl_seconds = flags.duration_ms(options["ttl"]) / 1e3 if "ttl" in options else TTL_SECONDS
    if ttl_seconds <= 0:
        raise ValueError(f"ttl {options['ttl']} must be longer than 0")
    private, public = (_read(name, options.get(name, "")) for name in ("priv-key", "pub-key"))
    if method in _HMAC:
        if not private:
            raise ValueError(f"{method} needs priv-key, a file with the secret")
        return Signing(method, private, private, ttl_seconds)
    return Signing(method, *_pair(method, private, public), ttl_seconds)


def _read(name: str, path: str) -> bytes:
    if not path:
        return b""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise ValueError(f"{name}: cannot read {path}: {error.strerror}") from None


def _pair(method: str, private: bytes, public: bytes) -> tuple[Any, Any]:
    """Return the keys as (public, private). Raises ValueError unless they fit the method and
    belong together.
    """
    secret = _private_key(method, private) if private else None
    known = _public_key(method, public) if public else None
    if secret is None and known is None:
        raise ValueError(f"{method} needs priv-key, or pub-key to recognise tokens only")
    if secret is not None:
        if known is not None and known != secret.public_key():
            raise ValueError("pub-key and priv-key do not belong together")
        known = secret.public_key()
    return known, secret


def _private_key(method: str, text: bytes) -> Any:
    try:
        key = load_pem_private_key(text, None)
    except (ValueError, TypeError, jwt.PyJWTError):
        raise ValueError("priv-key holds no private key in PEM (without a password)") from None
    _require(method, key.public_key())
    return key


def _public_key(method: str, text: bytes) -> Any:
    try:
        if b"BEGIN CERTIFICATE" in text:
            key: Any = load_pem_x509_certificate(text).public_key()
        else:
            key = load_pem_public_key(text)
    except ValueError:
        raise ValueError("pub-key holds no public key in PEM") from None
    _require(method, key)
    return key


def _require(method: str, key: Any) -> None:
    """Raise ValueError unless the method can use a public key of this kind."""
    if method in _RSA:
        fits = isinstance(key, RSAPublicKey)
    elif method in _CURVES:
        fits = isinstance(key, EllipticCurvePublicKey) and key.curve.name == _CURVES[method]
    else:
        fits = isinstance(key, Ed25519PublicKey)
    if not fits:
        raise ValueError(f"{method} does not go with a key of this kind")


class _AnyLengthHmac(HMACAlgorithm):
    """HMAC with a secret of any length, as in etcd. If the secret is short, the member logs a
    warning when it starts.
    """

    def check_key_length(self, key: Any) -> None:
        return None


class SignedTokens:
    """Creates and checks the tokens of one signing method.

    `lasting` is False, because a token ends when users, roles or permissions change. `_remembered`
    has the claims of tokens whose signature was already checked. To check a signature
    takes longer than to serve a request.
    """

    lasting = False

    def __init__(self, store: AuthStore, signing: Signing, wall: Callable[[], float]) -> None:
        self._store = store
        self._signing = signing
        self._wall = wall
        self._codec = jwt.PyJWS(algorithms=[signing.method])
        if signing.method in _HMAC:
            digest = getattr(HMACAlgorithm, f"SHA{signing.method[2:]}")
            self._codec.unregister_algorithm(signing.method)
            self._codec.register_algorithm(signing.method, _AnyLengthHmac(digest))
        self._remembered: dict[str, TokenClaims] = {}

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
        claims = self._remembered.get(token) or self._read(token)
        if not claims.nbf <= self._wall() < claims.exp:
            self._remembered.pop(token, None)
            raise InvalidAuthToken
        if claims.revision < self._store.revision:
            raise AuthOldRevision
        if not self._store.has_user(claims.username):
            raise InvalidAuthToken
        return Identity(claims.username, int(claims.revision))

    def ahead(self, token: str) -> bool:
        """Return whether the token has an auth revision that this member has not applied yet."""
        try:
            claims = self._remembered.get(token) or self._read(token)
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
        if len(self._remembered) >= _REMEMBERED_MAX:
            self._remembered.clear()
        self._remembered[token] = claims
        return claims
