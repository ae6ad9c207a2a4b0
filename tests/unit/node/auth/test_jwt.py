"""JWTs: the --auth-token flag, and a table of forgeries."""

from __future__ import annotations

import json
from base64 import urlsafe_b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from esker.node.apply.requests import Identity
from esker.node.auth.jwt import TOKEN_BYTES_MAX, SignedTokens
from esker.node.config.jwt_option import METHODS, read_signing
from esker.protocol.errors import AuthOldRevision, InvalidAuthToken, VerifyOnly

NOW = 1_000_000_000.0
REVISION = 7
SECRET = b"a secret of more than sixty-four bytes, so that every method is content with it."


@cache
def key_of(method: str, which: int) -> Any:
    """Return a private key for `method`, a different one for each `which`."""
    curves = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}
    if method in curves:
        return ec.generate_private_key(curves[method])
    if method == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    return rsa.generate_private_key(65537, 2048)


def family(method: str) -> str:
    return "RSA" if method[:2] in ("RS", "PS") else method


def private_pem(method: str, which: int = 0) -> bytes:
    key = key_of(family(method), which)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def public_pem(method: str, which: int = 0) -> bytes:
    key = key_of(family(method), which).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def flag(folder: Path, method: str, *, private: bool = True, public: bool = True) -> str:
    """Write the key files and return the value of --auth-token."""
    text = f"jwt,sign-method={method},ttl=10m"
    if method.startswith("HS"):
        (folder / "secret").write_bytes(SECRET)
        return f"{text},priv-key={folder / 'secret'}"
    if private:
        (folder / "private").write_bytes(private_pem(method))
        text += f",priv-key={folder / 'private'}"
    if public:
        (folder / "public").write_bytes(public_pem(method))
        text += f",pub-key={folder / 'public'}"
    return text


class Member:
    """A member that trusts the keys of `value`; alice and bob exist."""

    def __init__(self, value: str) -> None:
        self.now = NOW
        self.store: Any = SimpleNamespace(
            revision=REVISION, has_user=lambda name: name in ("alice", "bob")
        )
        self.tokens = SignedTokens(self.store, read_signing(value), lambda: self.now)

    def identify(self, token: str) -> Identity:
        return self.tokens.identify(token)


@pytest.mark.parametrize("method", METHODS)
def test_every_method_signs_and_verifies(tmp_path: Path, method: str) -> None:
    member = Member(flag(tmp_path, method))
    token = member.tokens.sign("alice", REVISION)
    assert member.identify(token) == Identity("alice", REVISION)
    claims = jwt.decode(token, options={"verify_signature": False})
    assert claims == {"username": "alice", "revision": REVISION, "exp": NOW + 600}
    assert jwt.get_unverified_header(token)["alg"] == method


@pytest.mark.parametrize("method", ["ES256", "EdDSA"])
def test_with_the_public_key_alone_nothing_is_signed(tmp_path: Path, method: str) -> None:
    token = Member(flag(tmp_path, method, public=False)).tokens.sign("bob", REVISION)
    member = Member(flag(tmp_path, method, private=False))
    assert member.identify(token).user == "bob"
    with pytest.raises(VerifyOnly):
        member.tokens.sign("bob", REVISION)


def test_token_expires(tmp_path: Path) -> None:
    member = Member(flag(tmp_path, "ES256"))
    token = member.tokens.sign("alice", REVISION)
    for _ in range(2):
        member.now = NOW + 599
        assert member.identify(token).user == "alice"
        member.now = NOW + 600
        with pytest.raises(InvalidAuthToken):
            member.identify(token)


def test_auth_change_invalidates_tokens(tmp_path: Path) -> None:
    member = Member(flag(tmp_path, "ES256"))
    token = member.tokens.sign("alice", REVISION)
    assert member.identify(token).user == "alice"
    member.store.revision += 1
    with pytest.raises(AuthOldRevision):
        member.identify(token)


def test_lagging_member_accepts_a_newer_token(tmp_path: Path) -> None:
    member = Member(flag(tmp_path, "ES256"))
    assert member.identify(member.tokens.sign("alice", REVISION + 1)).revision == REVISION + 1


def test_the_number_of_cached_tokens_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.node.auth.jwt._CACHED_TOKENS_MAX", 3)
    member = Member(flag(tmp_path, "HS256"))
    for number in range(10):
        member.now += 1
        assert member.identify(member.tokens.sign("alice", REVISION + number)).user == "alice"
    assert member.tokens._cached_claims.cache_info().currsize == 3


GOOD = {"username": "alice", "revision": REVISION, "exp": NOW + 60}


def segment(data: object) -> str:
    raw = data if isinstance(data, bytes) else json.dumps(data).encode()
    return urlsafe_b64encode(raw).rstrip(b"=").decode()


def unsigned(header: object, claims: object = GOOD, signature: bytes = b"") -> str:
    return f"{segment(header)}.{segment(claims)}.{segment(signature) if signature else ''}"


def signed(claims: object, method: str = "RS256", key: Any = None, **header: Any) -> str:
    payload = claims if isinstance(claims, bytes) else json.dumps(claims).encode()
    return jwt.PyJWS().encode(payload, key or key_of("RSA", 0), algorithm=method, headers=header)


def hmac_with_the_public_key() -> str:
    """A token that a library would accept if it let the token choose the method."""
    head = segment({"alg": "HS256", "typ": "JWT"}) + "." + segment(GOOD)
    algorithm = jwt.algorithms.HMACAlgorithm(jwt.algorithms.HMACAlgorithm.SHA256)
    return head + "." + segment(algorithm.sign(head.encode(), public_pem("RS256")))


def tampered() -> str:
    head, _, signature = signed(GOOD).split(".")
    return ".".join([head, segment({**GOOD, "username": "bob"}), signature])


FORGERIES: dict[str, Callable[[], str]] = {
    "nothing": lambda: "",
    "a simple token": lambda: "abcdefghijklmnop.7",
    "many dots": lambda: "." * 500,
    "not ASCII": lambda: "\xe9." * 3,
    "half a character": lambda: "\udcff.a.b",
    "too long": lambda: signed({**GOOD, "username": "alice", "pad": "x" * TOKEN_BYTES_MAX}),
    "no method": lambda: unsigned({"alg": "none"}),
    "no method, but a signature": lambda: unsigned({"alg": "none"}, signature=b"x"),
    "a header without a method": lambda: unsigned({"typ": "JWT"}),
    "a method that is a list": lambda: unsigned({"alg": ["RS256"]}, signature=b"x"),
    "a header that is a list": lambda: unsigned([], signature=b"x"),
    "a deep header": lambda: unsigned(b"[" * 4000, signature=b"x"),
    "claims that are a list": lambda: signed(b"[]"),
    "deep claims": lambda: signed(b"[" * 4000),
    "claims that are no JSON": lambda: signed(b"\xff\xfe"),
    "another key": lambda: signed(GOOD, key=key_of("RSA", 1)),
    "another method of the same key": lambda: signed(GOOD, "RS512"),
    "another padding of the same key": lambda: signed(GOOD, "PS256"),
    "the public key as a secret": hmac_with_the_public_key,
    "other claims": tampered,
    "a cut signature": lambda: signed(GOOD)[:-8],
    "no signature": lambda: signed(GOOD).rpartition(".")[0] + ".",
    "an unknown critical header": lambda: signed(GOOD, crit=["exp"], exp=1),
    "a key of its own": lambda: signed(GOOD, key=key_of("RSA", 1), jwk={"kty": "RSA"}, kid="../x"),
    "expired": lambda: signed({**GOOD, "exp": NOW - 1}),
    "not yet": lambda: signed({**GOOD, "nbf": NOW + 10}),
    "endless": lambda: signed({"username": "alice", "revision": REVISION}),
    "an end that is a text": lambda: signed({**GOOD, "exp": "2099"}),
    "nobody": lambda: signed({**GOOD, "username": ""}),
    "the members' own name and revision": lambda: signed({**GOOD, "username": "", "revision": 0}),
    "a user that is not there": lambda: signed({**GOOD, "username": "mallory"}),
    "a user that is a number": lambda: signed({**GOOD, "username": 7}),
    "no revision": lambda: signed({"username": "alice", "exp": NOW + 60}),
    "a revision that is a text": lambda: signed({**GOOD, "revision": "7"}),
    "a negative revision": lambda: signed({**GOOD, "revision": -1}),
    "a huge revision": lambda: signed({**GOOD, "revision": 2**64}),
    "a revision without end": lambda: signed(
        b'{"username":"alice","revision":1e999,"exp":2000000000}'
    ),
}


@pytest.fixture(scope="module")
def trusting(tmp_path_factory: pytest.TempPathFactory) -> Member:
    return Member(flag(tmp_path_factory.mktemp("keys"), "RS256"))


def test_forgeries_are_rejected(trusting: Member) -> None:
    for name, forge in FORGERIES.items():
        token = forge()
        for _ in range(2):
            with suppress(InvalidAuthToken):
                pytest.fail(f"{name}: accepted as {trusting.identify(token)}")


def test_the_original_of_the_forged_tokens_is_valid(trusting: Member) -> None:
    assert trusting.identify(signed(GOOD)) == Identity("alice", REVISION)
    assert trusting.identify(signed({**GOOD, "revision": 7.0, "nbf": NOW})).revision == REVISION


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        (",sign-method=none", "sign-method 'none' is not one of"),
        (",sign-method=RS256", "RS256 requires priv-key, or pub-key"),
        (",sign-method=HS256,pub-key={public}", "HS256 requires priv-key"),
        (",sign-method=RS256,priv-key={public}", "priv-key is not an unencrypted PEM private key"),
        (",sign-method=RS256,pub-key={private}", "pub-key is not a PEM public key"),
        (",sign-method=ES256,priv-key={private}", "wrong key type"),
        (",sign-method=ES384,priv-key={curve}", "wrong key type"),
        (
            ",sign-method=RS256,priv-key={private},pub-key={other}",
            "pub-key does not match priv-key",
        ),
        (",sign-method=RS256,pub-key=/nowhere/key", "pub-key: cannot read /nowhere/key"),
        (",sign-method=RS256,pub-key={public},ttl=10", "'10' is not a duration"),
        (",sign-method=RS256,pub-key={public},ttl=0", "ttl 0 must be greater than 0"),
        (",sign-method=RS256,sign-method=RS512", "sign-method is given twice"),
        (",sign-metod=RS256", "'sign-metod=RS256' is not one of"),
    ],
)
def test_invalid_flag(tmp_path: Path, options: str, fault: str) -> None:
    files = {
        "private": private_pem("RS256"),
        "public": public_pem("RS256"),
        "other": public_pem("RS256", 1),
        "curve": private_pem("ES256"),
    }
    for name, text in files.items():
        (tmp_path / name).write_bytes(text)
    paths = {name: tmp_path / name for name in files}
    with pytest.raises(ValueError, match=fault):
        read_signing("jwt" + options.format(**paths))


def test_short_secret_is_accepted_but_flagged(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"x" * 31)
    value = f"jwt,sign-method=HS256,priv-key={tmp_path / 'secret'}"
    assert read_signing(value).weak_secret
    assert not read_signing(flag(tmp_path, "HS512")).weak_secret
    (tmp_path / "secret").write_bytes(b"short")
    member = Member(value)
    assert member.identify(member.tokens.sign("alice", REVISION)).user == "alice"
