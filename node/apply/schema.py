"""The backend's tables and keys, and the encoding of IDs in keys.

This lists every row that apply writes. The backend itself adds the applied index to each commit.

    table             key                     value (msgpack)
    lease             lease ID                LeaseRecord: TTL and remaining TTL, seconds
    alarm             member ID, alarm type   "operator" if one raised it, else empty
    members           member ID               Member
    members_removed   member ID               empty; kept forever, since IDs are never reused
    cluster           clusterID               the cluster ID
    cluster           origin                  this cluster's random number; see members.py
    cluster           past                    Past: the clusters that this one replaces
    cluster           ancestor, formerURLs    the same as e7bb3e32 wrote it: one origin, and URLs
    cluster           root, restoredAt, ...   others that e7bb3e32 wrote; ignored
    cluster           adopted                 the last entry of the etcd log that it continues
    cluster           versions                the published protocol versions, by member ID
    cluster           lineage                 the marks of the latest terms; see lineage.py
    cluster           downgrade               the downgrade target, as plain text
    cluster           quota                   the cluster-wide quota, as plain text
    prefix_quotas     prefix, UTF-8           PrefixQuota: limits and usage
    meta              confState               ConfState
    auth              state                   AuthState
    auth_users        name, UTF-8             User
    auth_roles        name, UTF-8             Role
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from esker.mvcc.backend import KEY, META, Backend

LEASE = "lease"
ALARM = "alarm"
MEMBERS = "members"
MEMBERS_REMOVED = "members_removed"
CLUSTER = "cluster"
AUTH = "auth"
AUTH_USERS = "auth_users"
AUTH_ROLES = "auth_roles"
PREFIX_QUOTAS = "prefix_quotas"

TABLES = (
    KEY,
    META,
    LEASE,
    ALARM,
    MEMBERS,
    MEMBERS_REMOVED,
    CLUSTER,
    AUTH,
    AUTH_USERS,
    AUTH_ROLES,
    PREFIX_QUOTAS,
)
"""All tables of a member's backend."""

CONF_STATE = b"confState"
CLUSTER_ID = b"clusterID"
REPAIR = b"repair/"
"""Followed by a member ID, in CLUSTER: that member's `members.Repair`."""
ORIGIN = b"origin"
ANCESTOR = b"ancestor"
FORMER_URLS = b"formerURLs"
PAST = b"past"
ADOPTED = b"adopted"
VERSIONS = b"versions"
LINEAGE = b"lineage"
DOWNGRADE = b"downgrade"
QUOTA = b"quota"
AUTH_STATE = b"state"

FIRST = b""
"""The lower bound for scanning a whole table."""
END = b"\xff" * 24
"""The upper bound for scanning a whole table: IDs take at most 12 bytes, and names are UTF-8, which
never contains 0xff.
"""

INT64_MAX = 2**63 - 1
UINT64_MAX = 2**64 - 1

_ID = struct.Struct(">Q")
_ALARM = struct.Struct(">QI")


@contextmanager
def decoding_rows(backend: Backend) -> Iterator[None]:
    """Report a row that the `with` block cannot decode as damage. Its checksum does not rule that
    out: it may have been damaged in memory, before it was written.
    """
    try:
        yield
    except (msgspec.DecodeError, struct.error, ValueError) as error:
        raise backend.damaged(f"a row cannot be decoded: {error}") from error


def id_key(number: int) -> bytes:
    """The eight-byte key for a member ID (unsigned) or a lease ID (signed)."""
    return _ID.pack(number & UINT64_MAX)


def member_id_of(key: bytes) -> int:
    return int(_ID.unpack(key)[0])


def lease_id_of(key: bytes) -> int:
    number = member_id_of(key)
    return number - 2**64 if number > INT64_MAX else number


def alarm_key(member: int, alarm: int) -> bytes:
    """An alarm's 12-byte key: the member ID, then the alarm type."""
    return _ALARM.pack(member, alarm)


def alarm_of(key: bytes) -> tuple[int, int]:
    member, alarm = _ALARM.unpack(key)
    return int(member), int(alarm)


class LeaseRecord(msgspec.Struct, omit_defaults=True):
    """A lease's row. See `lessor.Lease` for the fields."""

    TTL: int
    remaining_ttl: int = 0
