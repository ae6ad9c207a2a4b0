"""Results that are not API messages. The services turn them into client responses."""

from __future__ import annotations

import msgspec

from esker.protocol.messages import Member, RevisionResponse


class MembersResponse(msgspec.Struct):
    """The result of a membership change: all members sorted by ID, and the added one, if any."""

    members: list[Member] = []
    member: Member | None = None


class AuthTokenResponse(msgspec.Struct, gc=False):
    """The result of a login. The token embeds `index`, the login's log index, so that another
    member can tell whether it has applied the login yet.
    """

    index: int


class Unchanged(RevisionResponse, gc=False):
    """The response to a release of a claim that was already gone. Clients cannot tell."""
