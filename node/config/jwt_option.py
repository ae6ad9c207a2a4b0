"""Parses `--auth-token=jwt,...` and loads the keys that it names."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from esker.node.config import values

TTL_SECONDS = 300.0

_RSA = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_CURVES = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}
HMAC_METHODS = ("HS256", "HS384", "HS512")
METHODS = (*_RSA, *_CURVES, *HMAC_METHODS, "EdDSA")


@dataclass(frozen=True)
class Signing:
    """A signing method and its keys. Without `private`, tokens can be verified but not issued."""

    method: str
    public: Any
    private: Any
    ttl_seconds: float = TTL_SECONDS

    @property
    def weak_secret(self) -> bool:
        """Whether the HMAC secret is shorter than the hash, and so too weak (RFC 7518, 3.2)."""
        return self.method in HMAC_METHODS and 8 * len(self.private) < int(self.method[2:])


def read_signing(text: str) -> Signing:
    """Parse --auth-token and load its key files. Raises ValueError."""
    kind, *words = text.split(",")
    assert kind == "jwt", kind
    options: dict[str, str] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if name not in ("sign-method", "pub-key", "priv-key", "ttl") or not equals:
            raise ValueError(f"{word!r} is not one of sign-method=, pub-key=, priv-key=, ttl=")
        if name in options:
            raise ValueError(f"{name} is given twice")
        options[name] = value
    method = options.get("sign-method", "")
    if method not in METHODS:
        raise ValueError(f"sign-method {method!r} is not one of {', '.join(METHODS)}")
    ttl_seconds = values.duration_ms(options["ttl"]) / 1e3 if "ttl" in options else TTL_SECONDS
    if ttl_seconds <= 0:
        raise ValueError(f"ttl {options['ttl']} must be greater than 0")
    private, public = (_read(name, options.get(name, "")) for name in ("priv-key", "pub-key"))
    if method in HMAC_METHODS:
        if not private:
            raise ValueError(f"{method} requires priv-key, a file that contains the secret")
        return Signing(method, private, private, ttl_seconds)
    return Signing(method, *_pair(method, private, public), ttl_seconds)


def _read(name: str, path: str) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError as error:
        raise ValueError(f"{name}: cannot read {path}: {error.strerror}") from None


def _pair(method: str, private: bytes, public: bytes) -> tuple[Any, Any]:
    """Return (public key, private key). Raises ValueError unless they match each other and the
    method.
    """
    secret = known = None
    if private:
        try:
            secret = load_pem_private_key(private, None)
        except (ValueError, TypeError, jwt.PyJWTError):
            raise ValueError("priv-key is not an unencrypted PEM private key") from None
        known = secret.public_key()
        _require(method, known)
    if public:
        try:
            if b"BEGIN CERTIFICATE" in public:
                given: Any = load_pem_x509_certificate(public).public_key()
            else:
                given = load_pem_public_key(public)
        except ValueError:
            raise ValueError("pub-key is not a PEM public key or certificate") from None
        _require(method, given)
        if known is not None and known != given:
            raise ValueError("pub-key does not match priv-key")
        known = given
    if known is None:
        raise ValueError(f"{method} requires priv-key, or pub-key to only verify tokens")
    return known, secret


def _require(method: str, key: Any) -> None:
    """Raise ValueError unless the public key's type suits the method."""
    if method in _RSA:
        fits = isinstance(key, RSAPublicKey)
    elif method in _CURVES:
        fits = isinstance(key, EllipticCurvePublicKey) and key.curve.name == _CURVES[method]
    else:
        fits = isinstance(key, Ed25519PublicKey)
    if not fits:
        raise ValueError(f"wrong key type for {method}")
