"""Passwords: hashes passwords with bcrypt, and compares passwords with hashes.

bcrypt is slow on purpose, so it runs in threads of its own. It releases the interpreter's lock, so
the event loop can run at the same time. The answer for an unknown user takes as long as the answer
for a wrong password. Otherwise clients could find out which users exist.

The cost is bcrypt's measure of this slowness: a cost that is higher by one doubles the time.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import bcrypt

from esker.node.api.errors import InvalidArgument

Result = TypeVar("Result")

PASSWORD_BYTES_MAX = 72
"""bcrypt reads only so many bytes of a password. Some versions of it ignore the other bytes
without an error.
"""

CLIENT_HASH_COST_MAX = 16
"""The highest accepted cost of a hash that a client sends. A comparison at this cost takes about
four seconds. It cannot be interrupted, and there are few threads.
"""

_WORKERS = 2


_HASH = re.compile(rb"\$2[aby]\$\d\d\$[./0-9A-Za-z]{53}")


class Passwords:
    """Runs bcrypt with one cost. Jobs queue for a thread, and a canceled call drops its job."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        # A text in the form of a hash. No password has this hash.
        self._impossible = b"$2b$%02d$" % cost + b"." * 53
        self._pool = ThreadPoolExecutor(_WORKERS, "esker-bcrypt")

    async def hash(self, password: str) -> bytes:
        """Return a new hash with a new salt. Raises InvalidArgument for a password that is too
        long.
        """
        text = password.encode()
        if len(text) > PASSWORD_BYTES_MAX:
            raise InvalidArgument(f"a password has at most {PASSWORD_BYTES_MAX} bytes")
        return await self._run(lambda: bcrypt.hashpw(text, bcrypt.gensalt(self._cost)))

    async def matches(self, password: str, hashed: bytes) -> bool:
        """Return whether `hashed` is the hash of `password`. An empty `hashed` stands for an
        unknown user. Then the result is False, but takes the same time as a comparison.
        """
        text = password.encode()
        against = hashed or self._impossible
        # bcrypt compares only the first bytes of a long password. They could be the password of the
        # user, so a password that is too long never matches.
        fits = len(text) <= PASSWORD_BYTES_MAX
        same = await self._run(lambda: _is_of(text[:PASSWORD_BYTES_MAX], against))
        return same and fits and bool(hashed)

    def check_client_hash(self, hashed: bytes) -> None:
        """Raise InvalidArgument for a hash that is not in bcrypt's format, or that takes too
        long to compare.
        """
        if not _HASH.fullmatch(hashed) or not 4 <= int(hashed[4:6]) <= CLIENT_HASH_COST_MAX:
            raise InvalidArgument(
                f"a hash that is not bcrypt's, of cost 4 to {CLIENT_HASH_COST_MAX}"
            )

    async def _run(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    def close(self) -> None:
        """Cancel the jobs that have not begun."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def _is_of(password: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(password, hashed)
    except ValueError:
        return False  # The text has the form of a hash, but bcrypt does not accept it.
