"""Keys for the age format."""

from __future__ import annotations

import pyrage


def new_key() -> str:
    """What age-keygen writes."""
    identity = pyrage.x25519.Identity.generate()
    return f"# created: 2027-01-09T12:00:00Z\n# public key: {identity.to_public()}\n{identity}\n"


def public_key(key: str) -> str:
    """What `age-keygen -y` prints."""
    return key.splitlines()[1].removeprefix("# public key: ") + "\n"
