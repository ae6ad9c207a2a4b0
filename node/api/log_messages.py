"""The messages that only members write to the log. Clients cannot send them.

They are defined in the same way as the messages of the API in `node.api.messages`.
"""

from __future__ import annotations

from esker.node.api.fields import Uint64
from esker.node.api.messages import ApiMessage


class MemberAttributesRequest(ApiMessage):
    """Publishes the name and the client URLs of a member that has started. `origin` is a random
    number that the member draws at this start. The cluster keeps the first such number.
    """

    ID: Uint64 = 0
    name: str = ""
    clientURLs: list[str] = []
    origin: Uint64 = 0


class LeaseCheckpoint(ApiMessage, gc=False):
    """The remaining time of a lease in seconds, as the leader has measured it. 0 means that the
    lease was renewed and has its whole time again.
    """

    ID: int = 0
    remaining_ttl: int = 0


class LeaseCheckpointRequest(ApiMessage):
    """Records the remaining times that the leader of `term` has measured. In a later term this
    request is ignored.
    """

    checkpoints: list[LeaseCheckpoint] = []
    term: Uint64 = 0


class LeaseExpireRequest(ApiMessage, gc=False):
    """Revokes a lease whose time is over. The leader of `term` writes this request. In a later
    term it is ignored, because the next leader may have renewed the lease.
    """

    ID: int = 0
    term: Uint64 = 0


class AuthTokenRequest(ApiMessage, gc=False):
    """Records that a user has logged in at the auth revision `revision`, which grows with each
    change of users, roles or permissions. `digest` is the SHA-256 of the token, so a reader of
    the log cannot use it to log in.
    """

    name: str = ""
    digest: bytes = b""
    revision: int = 0


class UserAddRequest(ApiMessage, gc=False):
    """Creates a user. `hashed_password` is empty for a user without a password."""

    name: str = ""
    hashed_password: bytes = b""


class UserChangePasswordRequest(ApiMessage, gc=False):
    name: str = ""
    hashed_password: bytes = b""
