"""Messages that members write to the Raft log but that clients cannot send."""

from __future__ import annotations

from esker.protocol.fields import Uint64
from esker.protocol.messages import ApiMessage


class MemberAttributesRequest(ApiMessage):
    """Publishes a member's name and client URLs. A cluster without an origin takes `origin`.

    `version` is the member's protocol version.
    """

    ID: Uint64 = 0
    name: str = ""
    clientURLs: list[str] = []
    origin: Uint64 = 0
    version: int = 1


class LeaseCheckpoint(ApiMessage, gc=False):
    """A lease's remaining TTL in seconds, as measured by the leader. 0 means that the lease was
    renewed and has its full TTL again.
    """

    ID: int = 0
    remaining_ttl: int = 0


class LeaseCheckpointRequest(ApiMessage):
    """Records the remaining TTLs measured by the leader of `term`. Ignored in a later term."""

    checkpoints: list[LeaseCheckpoint] = []
    term: Uint64 = 0


class LeaseExpireRequest(ApiMessage, gc=False):
    """Revokes a lease that the leader of `term` found expired. Ignored in a later term, because the
    next leader may have renewed the lease.
    """

    ID: int = 0
    term: Uint64 = 0


class PrefixCountRequest(ApiMessage, gc=False):
    """Adds the next uncounted keys under `prefix` to the usage of its quota."""

    prefix: bytes = b""


class AuthTokenRequest(ApiMessage, gc=False):
    """Records a login at auth revision `revision`. `digest` is the token's SHA-256, so that the log
    does not leak usable tokens.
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
