"""The results of the apply module that are not messages of the API.

The services of the member turn them into the response for the client.
"""

from __future__ import annotations

import msgspec

from esker.node.api.messages import Member


class MembersResponse(msgspec.Struct):
    """The result of a membership change: all members, ascending by ID. `member` is the added
    member, or None.
    """

    members: list[Member] = []
    member: Member | None = None


class AuthTokenResponse(msgspec.Struct, gc=False):
    """The result of a login. `index` is the log index of the entry that logged the user in. The
    token contains this index, so that another member can tell whether it has applied the login
    already.
    """

    index: int
