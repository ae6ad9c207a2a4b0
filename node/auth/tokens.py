"""Simple tokens: a client that has logged in sends such a token with each request, instead of its
password. A token has 16 random letters and a number. Members keep the tokens only in memory.

    dQwKvXcYbZnMaSpE.1742     the letters, a dot, the index of the entry that logged the user in

An entry is one record of the replicated log. The member that has checked the password chooses the
letters and proposes an entry with their digest (SHA-256). Every member that applies this entry can
then recognise the token. The index tells a member whether it has applied the entry already.

A member deletes a token that it has not received for some time, the TTL. So if a client always uses
the same member, the other members no longer recognise its token after a while, as in etcd.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import string
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING

from esker.node.api.errors import InvalidAuthToken
from esker.node.apply.requests import Identity

if TYPE_CHECKING:
    from esker.node.apply.auth_store import AuthStore

_LETTERS = 16
_TEXT = re.compile(rf"([A-Za-z]{{{_LETTERS}}})\.(\d{{1,19}})", re.ASCII)
_SWEEP_MAX = 1000


class SimpleTokens:
    """The tokens that this member knows, by digest and index.

    - `lasting`: a token stays valid when roles or permissions change.
    - `_known`: the user of each token, and the time at which the token is deleted. All tokens have
      the same TTL, so the times ascend.
    - `applied()`: returns the index of the newest applied entry. This member knows the tokens of
      all entries up to this index.
    """

    lasting = True

    def __init__(
        self,
        store: AuthStore,
        ttl_seconds: float,
        now: Callable[[], float],
        applied: Callable[[], int],
    ) -> None:
        self._store = store
        self._ttl_seconds = ttl_seconds
        self._now = now
        self._applied = applied
        self._known: OrderedDict[tuple[bytes, int], tuple[Identity, float]] = OrderedDict()

    def admit(self, user: str, digest: bytes, index: int) -> None:
        """Add the token of a login: the entry at `index` has logged `user` in, and `digest` is
        the digest of the letters.
        """
        self._keep((digest, index), Identity(user, self._store.revision))

    def _keep(self, key: tuple[bytes, int], login: Identity) -> None:
        self._known[key] = (login, self._now() + self._ttl_seconds)
        self._known.move_to_end(key)

    def identify(self, token: str) -> Identity:
        """Return the user of a token. Raises InvalidAuthToken."""
        text = _TEXT.fullmatch(token)
        if text is None:
            raise InvalidAuthToken
        key = digest_of(text[1]), int(text[2])
        found = self._known.get(key)
        if found is None:
            raise InvalidAuthToken
        login, deadline = found
        if deadline <= self._now() or not self._store.is_login_valid(*login):
            del self._known[key]
            raise InvalidAuthToken
        self._keep(key, login)
        return Identity(login.user, self._store.revision)

    def ahead(self, token: str) -> bool:
        """Return whether the token names an entry that this member has not applied yet."""
        text = _TEXT.fullmatch(token)
        return text is not None and int(text[2]) > self._applied()

    def sweep(self) -> None:
        """Delete expired tokens, a limited number at a time."""
        now = self._now()
        for _ in range(min(_SWEEP_MAX, len(self._known))):
            key, (_, deadline) = next(iter(self._known.items()))
            if deadline > now:
                return
            del self._known[key]

    def check_invariants(self) -> None:
        deadlines = [deadline for _, deadline in self._known.values()]
        assert deadlines == sorted(deadlines), deadlines


def new_token_secret() -> str:
    """Return random letters for a token."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(_LETTERS))


def digest_of(letters: str) -> bytes:
    """Return the digest of the letters. The log and the memory contain only the digest, so that
    the token cannot be read there.
    """
    return hashlib.sha256(letters.encode()).digest()
