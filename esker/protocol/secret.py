"""Mutual TLS from a shared secret: whoever has it derives the same CA, and certifies itself.

With several secrets, a process trusts all their CAs, and presents a chain that each one verifies:

    certificate ──signed by──► CA of the first ──signed by──► CA of the second

So a process with the new and the old secret works with those that have either. All releases must
derive the same keys and names.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

VARIABLE = "ESKER_SECRET"
LENGTH_MIN = 32
_SALT = b"esker secret 1"
_VALID = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)


def parse_secrets(given: str | Sequence[str]) -> tuple[str, ...]:
    """Return the secrets in a list, or in the lines of a text. Raises ValueError."""
    texts = [given] if isinstance(given, str) else given
    if not all(isinstance(each, str) for each in texts):
        raise ValueError("a secret must be a string")
    lines = (line.strip() for text in texts for line in text.splitlines())
    secrets = tuple(dict.fromkeys(filter(None, lines)))
    # Each line admits whoever knows it, so a comment or a key file's header must not count as one.
    if len(secrets) > 2 or any(len(each.split()) > 1 for each in secrets):
        problem = (
            "expected one secret, or a new and an old one, each on one line and without spaces"
        )
    elif not all(any(map(str.isalnum, each)) for each in secrets):
        problem = "a line without any letter or digit cannot be a secret"
    elif (shortest := min(map(len, secrets), default=0)) < LENGTH_MIN:
        which = "one of the two secrets" if len(secrets) == 2 else "the secret"
        problem = f"{which} has {shortest} characters, and needs at least {LENGTH_MIN}"
    else:
        return secrets
    raise ValueError(f"{problem}. To get one, run `openssl rand -hex 32`")


def read_secrets(path: str | os.PathLike[str]) -> tuple[str, ...]:
    """Return the secrets in a file's lines. Raises ValueError."""
    try:
        return parse_secrets(Path(path).read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from error
    except UnicodeDecodeError:
        raise ValueError(f"{path} is not UTF-8 text") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def find_secrets(path: str, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return a program's secrets, if any: in `--secret-file`, or else in the variable.

    Raises ValueError.
    """
    if not path and VARIABLE not in environment:
        return ()
    try:
        return read_secrets(path) if path else parse_secrets(environment[VARIABLE])
    except ValueError as error:
        raise ValueError(f"{'--secret-file' if path else VARIABLE}: {error}") from None


def secure(context: ssl.SSLContext, secrets: tuple[str, ...]) -> None:
    """Make a new context accept only those who have one of the secrets, at any address."""
    credentials = _credentials(secrets)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
    context.load_verify_locations(cadata=credentials.authorities)
    # Python loads a key only from a file. It is encrypted, with a password that stays in memory.
    with _as_file(credentials.chain_and_key) as path:
        context.load_cert_chain(path, password=credentials.password)


@contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """Yield the path of a file with this data. On Linux, that needs no writable file system."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("esker"), "wb", buffering=0) as memory:
            memory.write(data)
            yield f"/proc/self/fd/{memory.fileno()}"
        return
    from tempfile import NamedTemporaryFile

    with NamedTemporaryFile(delete=False) as file:
        try:
            file.write(data)
            file.close()
            yield file.name
        finally:
            os.unlink(file.name)


class _Credentials(NamedTuple):
    authorities: str
    chain_and_key: bytes
    password: bytes


@lru_cache(maxsize=8)
def _credentials(secrets: tuple[str, ...]) -> _Credentials:
    from cryptography.hazmat.primitives import serialization as forms
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

    # Anyone who connects sees a public key, and can test guesses against it. scrypt slows that.
    seeds = (Scrypt(_SALT, length=32, n=1 << 14, r=8, p=1).derive(s.encode()) for s in secrets)
    authorities = [Ed25519PrivateKey.from_private_bytes(seed) for seed in seeds]
    own, password = Ed25519PrivateKey.generate(), os.urandom(32).hex().encode()
    links = pairwise([own, *authorities])
    chain = b"".join(_certificate(key, signer, is_ca=key is not own) for key, signer in links)
    encryption = forms.BestAvailableEncryption(password)
    return _Credentials(
        b"".join(_certificate(each, each, is_ca=True) for each in authorities).decode(),
        chain + own.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, encryption),
        password,
    )


def _certificate(key: Ed25519PrivateKey, signer: Ed25519PrivateKey, *, is_ca: bool) -> bytes:
    """The subject has no common name, which a member could take for a user's."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    def name_of(owner: Ed25519PrivateKey) -> x509.Name:
        text = f"esker {owner.public_key().public_bytes_raw()[:16].hex()}"
        return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, text)])

    builder = x509.CertificateBuilder(
        name_of(signer), name_of(key), key.public_key(), x509.random_serial_number(), *_VALID
    )
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    return builder.sign(signer, None).public_bytes(Encoding.PEM)
