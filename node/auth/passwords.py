"""Password hashing and verification with bcrypt.

bcrypt is deliberately slow (each step of its cost doubles the time), so it runs in worker threads,
where it releases the GIL. An unknown user takes as long to reject as a wrong password, so that
timing does not reveal which users exist.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import bcrypt

from esker.protocol.errors import InvalidArgument

Result = TypeVar("Result")

PASSWORD_BYTES_MAX = 72
"""bcrypt uses only this many bytes of a password, and some versions silently ignore the rest."""

CLIENT_HASH_COST_MAX = 16
"""Maximum cost of a hash supplied by a client. Verifying at this cost ties up one of the few worker
threads for about four seconds, and cannot be interrupted.
"""

_WORKERS = 2


_HASH = re.compile(rb"\$2[aby]\$\d\d\$[./0-9A-Za-z]{53}")


class Passwords:
    """Runs bcrypt with one cost. Jobs queue for a thread, and a canceled call drops its job."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        # Well-formed, but not the hash of any password.
        self._dummy_hash = b"$2b$%02d$" % cost + b"." * 53
        self._pool = ThreadPoolExecutor(_WORKERS, "esker-bcrypt")

    async def hash(self, password: str) -> bytes:
        """Hash a password with a fresh salt. Raises InvalidArgument if it is too long."""
        text = password.encode()
        if len(text) > PASSWORD_BYTES_MAX:
            raise InvalidArgument(f"password must be at most {PASSWORD_BYTES_MAX} bytes")
        return await self._run(lambda: bcrypt.hashpw(text, bcrypt.gensalt(self._cost)))

    async def matches(self, password: str, hashed: bytes) -> bool:
        """Whether `password` matches `hashed`. For an unknown user, pass an empty `hashed`: the
        result is False, but takes just as long.
        """
        text = password.encode()
        against = hashed or self._dummy_hash
        # bcrypt truncates long passwords, and the truncated part might match. Reject them instead.
        fits = len(text) <= PASSWORD_BYTES_MAX
        same = await self._run(lambda: _verify(text[:PASSWORD_BYTES_MAX], against))
        return same and fits and bool(hashed)

    def check_client_hash(self, hashed: bytes) -> None:
        """Raise InvalidArgument unless this is a bcrypt hash with an acceptable cost."""
        if not _HASH.fullmatch(hashed) or not 4 <= int(hashed[4:6]) <= CLIENT_HASH_COST_MAX:
            raise InvalidArgument(
                f"hashed password must be a bcrypt hash with cost 4 to {CLIENT_HASH_COST_MAX}"
            )

    async def _run(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    def close(self) -> None:
        """Cancel the jobs that have not started."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def _verify(password: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(password, hashed)
    except ValueError:
        return False  # It looks like a hash, but bcrypt rejects it.
