"""Encrypts backups and snapshots in the age format (https://age-encryption.org/v1).

A key file is what `age-keygen` writes. It may have several keys: the first one encrypts, and all of
them decrypt, so a key is replaced by putting the new one in front of it. Whatever only writes can
have a file of public keys instead, as from `age-keygen -y`.

An encrypted file is always compressed first, so `age -d -i KEY_FILE | zstd -d` opens it.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any

import pyrage
import zstandard

from esker.tool_error import ToolError

VARIABLE = "ESKERCTL_KEY_FILE"
"""ETCDCTL_KEY_FILE does not count, because etcdctl's v2 API uses that for a TLS key."""
NAME = "age1[a-z0-9]{8}"
"""A key's name is the start of its public key, which `age-keygen` prints."""

_NAME_CHARACTERS = 12
_KEY_FILE_BYTES_MAX = 1 << 20
_HEADS = b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----"
_TLS_KEY = re.compile(rb"-----BEGIN (?:RSA |EC |ENCRYPTED )?PRIVATE KEY-----")


class EncryptionError(ToolError):
    """A key file is unusable, or its keys do not open a file. The message says what to do."""


class Keys:
    """The keys of the file at `path`. Without a file, this is false, and encrypts nothing.

    `names` has those of the keys that decrypt, and `current` that of the one which encrypts, or "".
    """

    def __init__(
        self, path: str = "", identities: Sequence[Any] = (), recipients: Sequence[Any] = ()
    ) -> None:
        self.path, self._identities = path, list(identities)
        self._recipients = list(recipients[:1]) or [each.to_public() for each in identities[:1]]
        self.names = [str(each.to_public())[:_NAME_CHARACTERS] for each in identities]
        self.current = str(self._recipients[0])[:_NAME_CHARACTERS] if self else ""

    def __bool__(self) -> bool:
        return bool(self._recipients)

    @property
    def are_public(self) -> bool:
        return bool(self._recipients) and not self._identities

    @property
    def option(self) -> list[str]:
        """What a command that is suggested to the user needs in order to decrypt."""
        if self.are_public:
            return ["--key-file=PRIVATE_KEY_FILE"]
        return [f"--key-file={self.path}"] if self else []

    def opens(self, name: str) -> bool:
        """Whether a file with the key of this name can be read. It is empty for a plain file."""
        return not name or name in self.names

    def encrypt(self, compressed: bytes) -> bytes:
        """Without a key, return the data as it is."""
        if not self:
            return compressed
        encrypted: bytes = pyrage.encrypt(compressed, self._recipients)
        return encrypted

    def pack(self, chunks: Iterable[bytes], target: IO[bytes]) -> None:
        """Compress the data and, with a key, encrypt it. Memory does not grow with its size."""
        compressed = zstandard.ZstdCompressor().stream_reader(_Reader(chunks))  # type: ignore[arg-type]
        if self:
            _run(pyrage.encrypt_io, compressed.read, target.write, self._recipients)
        else:
            target.writelines(chunks_of(compressed))

    def decrypt(self, source: IO[bytes], write: Callable[[bytes], int], name: str) -> None:
        """Pass on the compressed data. Raises EncryptionError, in which the file is `name`."""
        if not self._identities:
            raise EncryptionError(f"{name} is encrypted. Give its private key in --key-file")
        try:
            _run(pyrage.decrypt_io, source.read, write, self._identities)
        except _Rejected as error:
            if "No matching keys" in str(error):
                raise EncryptionError(f"no key in {self.path} opens {name}") from error
            raise EncryptionError(f"{name} is truncated or altered ({error})") from error

    def unpack(self, source: IO[bytes], target: IO[bytes], name: str) -> None:
        """Decrypt and decompress a file. Raises EncryptionError and OSError."""
        try:
            self.decrypt(source, zstandard.ZstdDecompressor().stream_writer(target).write, name)
        except zstandard.ZstdError as error:
            raise EncryptionError(
                f"{name} was not compressed with zstd. Decrypt it with `age -d` instead"
            ) from error
        target.flush()


NO_KEYS = Keys()


def read_keys(path: str) -> Keys:
    """Raises EncryptionError, which never quotes the file."""
    if not path:  # It is probably an unset shell variable, and the data would be in the clear.
        raise EncryptionError("--key-file is empty")
    if path.upper().startswith("AGE-SECRET-KEY-"):
        raise EncryptionError("--key-file takes the path of a file, not the key itself")
    try:
        with open(path, "rb") as file:
            data = file.read(_KEY_FILE_BYTES_MAX)
    except OSError as error:
        raise EncryptionError(f"--key-file {path}: {error.strerror}") from error
    try:
        return Keys(path, *_parse(data))
    except ValueError as error:
        raise EncryptionError(f"--key-file {path} {error}") from None


def _parse(data: bytes) -> tuple[list[Any], list[Any]]:
    """Return the private keys and the public ones."""
    if _TLS_KEY.search(data):
        raise ValueError(
            "is a TLS key, which belongs in --key. `age-keygen` creates a backup's key"
        )
    if data.startswith(_HEADS):
        raise ValueError("is itself encrypted. Decrypt it with `age -d` first")
    if b"\0" in data:
        raise ValueError("is binary or UTF-16. Save it as UTF-8")
    identities, recipients = [], []
    for number, line in enumerate(data.decode("utf-8-sig", "replace").splitlines(), 1):
        text = line.strip()
        try:
            if text.startswith("age1"):
                recipients.append(pyrage.x25519.Recipient.from_str(text))
            elif text and not text.startswith("#"):
                identities.append(pyrage.x25519.Identity.from_str(text))
        except (pyrage.IdentityError, pyrage.RecipientError):
            raise ValueError(f"has no valid age key on line {number}") from None
    if identities and recipients:
        raise ValueError("has both private and public keys. Keep only one kind")
    if not (identities or recipients):
        raise ValueError("has no key. `age-keygen` creates one")
    return identities, recipients


def is_tls_key(path: str) -> bool:
    """Raises OSError."""
    return bool(_TLS_KEY.search(Path(path).read_bytes()))


def is_encrypted(path: str) -> bool:
    """Raises OSError."""
    with open(path, "rb") as file:
        return file.read(64).startswith(_HEADS)


def chunks_of(file: Any) -> Iterable[bytes]:
    return iter(lambda: file.read(1 << 20), b"")


class _Reader:
    """A file that consists of `chunks`."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks, self._chunk = iter(chunks), io.BytesIO()

    def read(self, size: int) -> bytes:
        while not (data := self._chunk.read(size)):
            if (chunk := next(self._chunks, None)) is None:
                break
            self._chunk = io.BytesIO(chunk)
        return data


class _Rejected(Exception):
    """age has rejected its input."""


def _run(
    step: Any, read: Callable[[int], bytes], write: Callable[[bytes], int], keys: Sequence[Any]
) -> None:
    """Call pyrage, and raise whatever `read` or `write` raises.

    pyrage turns such an exception into text, and drops it altogether if it comes from the last
    write of an encryption. On a full disk, a truncated backup would then pass as complete.
    """
    failures: list[BaseException] = []

    def guard(call: Callable[[Any], Any]) -> Generator[Any, Any, None]:
        result = None
        try:
            while True:
                result = call((yield result))
        except GeneratorExit:
            pass
        except BaseException as error:
            failures.append(error)
            raise

    # pyrage must call no ordinary function: a signal's handler could raise before its `try`.
    reading, writing = guard(read), guard(write)
    next(reading)
    next(writing)
    writer = SimpleNamespace(write=writing.send, flush=type(None))
    try:
        step(SimpleNamespace(read=reading.send), writer, keys)
    except (pyrage.EncryptError, pyrage.DecryptError, OSError) as error:
        if not failures:
            raise _Rejected(str(error)) from error
    if failures:
        raise failures[0]
