"""bcrypt in threads."""

from __future__ import annotations

import pytest

from esker.node.api.errors import InvalidArgument
from esker.node.auth import passwords
from esker.node.auth.passwords import Passwords


async def test_invalid_hash_matches_nothing() -> None:
    worker = Passwords(4)
    for hashed in (b"", b"$2b$99$" + b"a" * 53, b"$2b$04$" + b"~" * 53, b"junk"):
        assert not await worker.matches("", hashed)
    worker.close()


@pytest.mark.parametrize("cost", ["03", "17", "xx"])
async def test_hashes_from_clients_are_checked(cost: str) -> None:
    worker = Passwords(4)
    worker.check_client_hash(b"$2y$16$" + b"a" * 53)
    with pytest.raises(InvalidArgument, match="cost 4 to 16"):
        worker.check_client_hash(b"$2b$" + cost.encode() + b"$" + b"a" * 53)
    worker.close()


async def test_unknown_users_take_as_long_as_known_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same work: one comparison with a hash of the same cost."""
    costs = []

    def checkpw(password: bytes, hashed: bytes) -> bool:
        costs.append(hashed[:7])
        return False

    worker = Passwords(5)
    hashed = await worker.hash("p")
    monkeypatch.setattr(passwords.bcrypt, "checkpw", checkpw)
    for against in (hashed, b""):
        for password in ("x", "x" * 73):
            await worker.matches(password, against)
    assert costs == [b"$2b$05$"] * 4
    worker.close()


async def test_long_password_is_not_truncated() -> None:
    worker = Passwords(4)
    longest = await worker.hash("x" * 72)
    assert await worker.matches("x" * 72, longest)
    assert not await worker.matches("x" * 73, longest)
    with pytest.raises(InvalidArgument, match="72 bytes"):
        await worker.hash("é" * 37)
    worker.close()
