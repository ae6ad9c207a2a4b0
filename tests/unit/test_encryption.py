"""Key files, and the age format."""

from __future__ import annotations

import errno
import os
import signal
import tempfile
from io import BytesIO
from pathlib import Path

import pytest

from esker.encryption import EncryptionError, Keys, is_encrypted, read_keys
from esker.tool_error import ToolError
from esker.undo import saved
from esker.undo.plan import Change
from tests.age_keys import new_key, public_key


def key_file(path: Path, *keys: str) -> Keys:
    path.write_text("".join(keys) or new_key())
    return read_keys(str(path))


def packed(keys: Keys, *chunks: bytes) -> bytes:
    keys.pack(chunks, target := BytesIO())
    return target.getvalue()


def unpacked(keys: Keys, data: bytes) -> bytes:
    keys.unpack(BytesIO(data), target := BytesIO(), "the file")
    return target.getvalue()


def test_the_first_key_encrypts_and_all_decrypt(tmp_path: Path) -> None:
    texts, data = [new_key(), new_key()], os.urandom(3 << 20)
    new, old = key_file(tmp_path / "new", texts[0]), key_file(tmp_path / "old", texts[1])
    both = key_file(tmp_path / "both", *texts)
    assert f"public key: {both.current}" in texts[0]
    assert unpacked(both, packed(old, data[:5], b"", data[5:])) == data
    assert unpacked(new, packed(both, data)) == data
    with pytest.raises(EncryptionError, match=r"no key in .*old opens the file"):
        unpacked(old, packed(both, data))
    with pytest.raises(EncryptionError, match="--key-file"):
        unpacked(Keys(), packed(both, data))


def test_the_first_public_key_encrypts_and_none_decrypts(tmp_path: Path) -> None:
    new, old = new_key(), new_key()
    public = key_file(tmp_path / "public", public_key(new), public_key(old))
    data = packed(public, b"secret")
    assert unpacked(key_file(tmp_path / "new", new), data) == b"secret"
    assert not public.opens(public.current)
    for keys in (public, key_file(tmp_path / "old", old)):
        with pytest.raises(EncryptionError):
            unpacked(keys, data)


@pytest.mark.parametrize("kept", [30, 300, 70_000, -1])
def test_a_truncated_file_is_rejected(tmp_path: Path, kept: int) -> None:
    keys = key_file(tmp_path / "key")
    with pytest.raises(EncryptionError, match="truncated"):
        unpacked(keys, packed(keys, os.urandom(200_000))[:kept])


@pytest.mark.parametrize("size", [1, 1 << 20])
def test_a_full_disk_is_reported(tmp_path: Path, size: int) -> None:
    """pyrage drops the error of its last write."""
    keys = key_file(tmp_path / "key")
    with open("/dev/full", "wb", buffering=0) as full, pytest.raises(OSError) as caught:
        keys.pack([os.urandom(size)], full)
    assert caught.value.errno == errno.ENOSPC


def test_an_interrupt_passes_through(tmp_path: Path) -> None:
    def chunks():
        yield b"data"
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        key_file(tmp_path / "key").pack(chunks(), BytesIO())


def test_a_signal_is_never_taken_for_damage(tmp_path: Path) -> None:
    """Its handler runs in whichever Python code pyrage calls next."""
    keys = key_file(tmp_path / "key")
    data = packed(keys, plain := os.urandom(2 << 20))
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    try:
        for work in (lambda: packed(keys, plain), lambda: unpacked(keys, data)) * 15:
            with pytest.raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_VIRTUAL, 0.003)
                for _ in range(1000):
                    work()
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def test_a_key_file_as_people_save_it(tmp_path: Path) -> None:
    text, path = new_key(), tmp_path / "key"
    expected = key_file(path, text).names
    path.write_bytes(f"\ufeff{text}\n  \n".replace("\n", " \r\n").encode())
    assert read_keys(str(path)).names == expected


@pytest.mark.parametrize(
    ("contents", "message"),
    [
        (b"", "has no key"),
        (new_key().encode()[:-5], "on line 3"),
        (new_key().encode("utf-16"), "UTF-16"),
        (b"age1qyqszqgpqyqszqgpqyqszqgp\n", "on line 1"),
        ((public_key(new_key()) + new_key()).encode(), "both"),
        (b"-----BEGIN EC PRIVATE KEY-----\n", "TLS key"),
        (b"age-encryption.org/v1\n-> scrypt", "itself encrypted"),
    ],
    ids=range(7),
)
def test_an_unusable_key_file(tmp_path: Path, contents: bytes, message: str) -> None:
    (tmp_path / "key").write_bytes(contents)
    with pytest.raises(EncryptionError, match=message) as caught:
        read_keys(str(tmp_path / "key"))
    assert contents[-30:-10].decode("latin-1") not in str(caught.value) or not contents


def test_a_key_in_place_of_its_path_is_not_repeated() -> None:
    key = new_key().splitlines()[-1]
    with pytest.raises(EncryptionError, match="path") as caught:
        read_keys(key)
    assert key not in str(caught.value)


def test_the_values_that_an_undo_saves_need_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    keys, origin = key_file(tmp_path / "key"), saved.Origin(1, 2, b"color", b"")
    changes = [Change(b"color", b"red", lease=0, seen=3, held=False)]
    path = saved.save(origin, changes, keys)
    assert is_encrypted(path) and saved.load(origin, path, keys) == changes
    for wrong in (Keys(), key_file(tmp_path / "other")):
        with pytest.raises(ToolError, match=r"is encrypted|no key in"):
            saved.load(origin, path, wrong)
