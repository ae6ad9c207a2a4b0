"""Simple tokens, which a client sends with each request after logging in. They live only in memory.

    dQwKvXcYbZnMaSpE.1742     a secret of 16 random letters, and the index of the login's entry

The member that verified the password picks the secret and proposes an entry with its SHA-256
digest, so every member that applies the entry recognizes the token. The index tells a member
whether it has applied that entry yet.

Each member expires a token that it has not seen for the TTL. As in etcd, if a client always uses
the same member, the others eventually forget its token.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import string
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from esker.node.apply.requests import Identity
from esker.protocol.errors import InvalidAuthToken

if TYPE_CHECKING:
    from esker.node.apply.auth_store import AuthStore

_LETTERS = 16
_TOKEN = re.compile(rf"([A-Za-z]{{{_LETTERS}}})\.(\d{{1,19}})", re.ASCII)
_SWEEP_MAX = 1000


@dataclass(eq=False)
class SimpleTokens:
    """The tokens that this member knows, by (digest, index).

    - `_known`: each token's user and expiry time. All have the same TTL, so the times ascend.
    - `applied()`: the applied index. This member has seen every token issued up to it.
    """

    survives_auth_changes = True

    store: AuthStore
    ttl_seconds: float
    now: Callable[[], float]
    applied: Callable[[], int]

    def __post_init__(self) -> None:
        self._known: OrderedDict[tuple[bytes, int], tuple[Identity, float]] = OrderedDict()

    def admit(self, user: str, digest: bytes, index: int) -> None:
        """Record the token issued to `user` by the entry at `index`."""
        self._refresh((digest, index), Identity(user, self.store.revision))

    def _refresh(self, key: tuple[bytes, int], login: Identity) -> None:
        self._known[key] = (login, self.now() + self.ttl_seconds)
        self._known.move_to_end(key)

    def identify(self, token: str) -> Identity:
        """Return the token's user. Raises InvalidAuthToken."""
        text = _TOKEN.fullmatch(token)
        if text is None:
            raise InvalidAuthToken
        key = digest_of(text[1]), int(text[2])
        found = self._known.get(key)
        if found is None:
            raise InvalidAuthToken
        login, deadline = found
        if deadline <= self.now() or not self.store.is_login_valid(*login):
            del self._known[key]
            raise InvalidAuthToken
        self._refresh(key, login)
        return Identity(login.user, self.store.revision)

    def ahead(self, token: str) -> bool:
        """Whether this member has yet to apply the entry that issued the token."""
        text = _TOKEN.fullmatch(token)
        return text is not None and int(text[2]) > self.applied()

    def sweep(self) -> None:
        """Delete a bounded number of expired tokens."""
        now = self.now()
        for _ in range(min(_SWEEP_MAX, len(self._known))):
            key, (_, deadline) = next(iter(self._known.items()))
            if deadline > now:
                return
            del self._known[key]

    def check_invariants(self) -> None:
        deadlines = [deadline for _, deadline in self._known.values()]
        assert deadlines == sorted(deadlines), deadlines


def new_token_secret() -> str:
    """Return the random part of a new token."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(_LETTERS))


def digest_of(secret: str) -> bytes:
    """Hash a token's secret. Only the digest is stored, so the log and memory leak no tokens."""
    return hashlib.sha256(secret.encode()).digest()
