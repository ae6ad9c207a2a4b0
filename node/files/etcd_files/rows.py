"""Translates rows between etcd's database and esker's.

    etcd's bucket    key                        value
    key              revision                   KeyValue (protobuf)
    meta             scheduledCompactRev        revision
    meta             finishedCompactRev         revision
    meta             storageVersion             text
    lease            lease id                   EtcdLease (protobuf)
    alarm            EtcdAlarm (protobuf)       empty
    auth             authEnabled, authRevision  one byte; eight bytes
    authUsers        name                       EtcdUser (protobuf)
    authRoles        name                       EtcdRole (protobuf)
    members          member ID in hex           EtcdMember (JSON)
    eskerCluster     origin, past, ancestor     as in `node.apply.schema`
    eskerCluster     quota                      likewise
    eskerQuotas      prefix                     PrefixQuotaRequest (protobuf)

esker has the same tables, with differently encoded values (`node/apply/schema.py`,
`mvcc/record.py`). Revisions and lease IDs are encoded identically.

etcd ignores the last two buckets, but keeps them in its own snapshots. The prefix quotas are only
the limits: etcd may change the keys, so esker counts them again.

A restore creates a new cluster with a new log. It needs the members only for their addresses, and
all other rows are dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

import msgspec

from esker.mvcc.backend import KEY, META
from esker.mvcc.revision import main_of, row_key
from esker.mvcc.schema import (
    FINISHED_COMPACTED_REV,
    SCHEDULED_COMPACTED_REV,
    decode_int,
    encode_int,
)
from esker.node.apply.auth_store import AuthRole, AuthState, User
from esker.node.apply.prefix_quotas import PrefixQuota
from esker.node.apply.schema import (
    ALARM,
    ANCESTOR,
    AUTH,
    AUTH_ROLES,
    AUTH_STATE,
    AUTH_USERS,
    CLUSTER,
    LEASE,
    MEMBERS,
    ORIGIN,
    PAST,
    PREFIX_QUOTAS,
    QUOTA,
    LeaseRecord,
    alarm_key,
    alarm_of,
    id_key,
    lease_id_of,
)
from esker.node.codec.protobuf_reader import reader
from esker.node.files.etcd_files.key_rows import keys_from_etcd, keys_to_etcd, with_revision
from esker.protocol.codec.protobuf import writer
from esker.protocol.fields import Uint64
from esker.protocol.messages import ApiMessage, Member, Permission, QuotaAction, UserAddOptions
from esker.protocol.quota_messages import PrefixQuotaRequest
from esker.raft.net.sockets import PeerUrl

Row = tuple[bytes, bytes]


class EtcdKeyValue(ApiMessage, gc=False):
    """A put, or a tombstone, which has only the key."""

    key: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


class EtcdLease(ApiMessage):
    ID: int = 0
    TTL: int = 0
    RemainingTTL: int = 0


class EtcdAlarm(ApiMessage):
    memberID: Uint64 = 0
    alarm: int = 0


class EtcdUser(ApiMessage):
    name: bytes = b""
    password: bytes = b""
    roles: list[str] = []
    options: UserAddOptions | None = None


class EtcdRole(ApiMessage):
    name: bytes = b""
    keyPermission: list[Permission] = []


class EtcdMember(msgspec.Struct):
    id: Uint64
    peerURLs: list[str] | None = None
    name: str = ""


BUCKETS = {
    ALARM: b"alarm",
    AUTH: b"auth",
    AUTH_ROLES: b"authRoles",
    AUTH_USERS: b"authUsers",
    CLUSTER: b"eskerCluster",
    KEY: b"key",
    LEASE: b"lease",
    MEMBERS: b"members",
    META: b"meta",
    PREFIX_QUOTAS: b"eskerQuotas",
}
"""etcd's bucket name for each converted table."""
EMPTY_BUCKETS = (b"cluster", b"members_removed")
"""Buckets that etcd requires, although a restore empties them."""

STORAGE_VERSION_KEY = b"storageVersion"
_STORAGE_VERSION = b"3.6.0"
"""3.7 has the same schema and accepts this, whereas 3.6 would not start on 3.7.0. Earlier releases
ignore it.
"""

_REVISIONS = {
    b"finishedCompactRev": FINISHED_COMPACTED_REV,
    b"scheduledCompactRev": SCHEDULED_COMPACTED_REV,
}
_ENABLED, _REVISION = b"authEnabled", b"authRevision"

_pack = msgspec.msgpack.Encoder().encode
_read_lease, _write_lease = reader(EtcdLease), writer(EtcdLease)
_read_alarm, _write_alarm = reader(EtcdAlarm), writer(EtcdAlarm)
_read_user, _write_user = reader(EtcdUser), writer(EtcdUser)
_read_role, _write_role = reader(EtcdRole), writer(EtcdRole)
_read_quota, _write_quota = reader(PrefixQuotaRequest), writer(PrefixQuotaRequest)

# From etcd


def _meta_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, value in rows:
        if key in _REVISIONS:
            yield _REVISIONS[key], encode_int(main_of(value))


def _leases_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, value in rows:
        lease = _read_lease(value)
        yield key, _pack(LeaseRecord(lease.TTL, lease.RemainingTTL))


def _alarms_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    alarms = (_read_alarm(key) for key, _ in rows)
    yield from sorted((alarm_key(each.memberID, each.alarm), b"") for each in alarms)


def _auth_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    found = dict(rows)
    revision = int.from_bytes(found.get(_REVISION, b""), "big")
    yield AUTH_STATE, _pack(AuthState(found.get(_ENABLED) == b"\x01", max(revision, 1)))


def _users_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, value in rows:
        user = _read_user(value)
        # etcd 3.4 stores a new password even for a user who may not have one, and ignores it.
        password = b"" if user.options and user.options.no_password else user.password
        yield key, _pack(User(password, tuple(sorted(user.roles))))


def _roles_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, value in rows:
        permissions = sorted(_read_role(value).keyPermission, key=lambda each: each.key)
        yield key, _pack(AuthRole(tuple(permissions)))


def _quotas_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for prefix, value in rows:
        prefix.decode()  # Raises ValueError for a damaged prefix.
        limits = _read_quota(value)
        yield prefix, _pack(PrefixQuota(prefix, limits.max_bytes, limits.max_keys))


def _members_from_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    members = [msgspec.json.decode(value, type=EtcdMember) for _, value in rows]
    for number, member in sorted({each.id: each for each in members}.items()):
        urls = list(filter(_is_peer_url, member.peerURLs or ()))
        yield id_key(number), _pack(Member(number, member.name, urls))


def _cluster_rows(rows: Iterable[Row]) -> Iterator[Row]:
    """The rows are the same in both formats."""
    yield from (row for row in rows if row[0] in (ANCESTOR, ORIGIN, PAST, QUOTA))


def _is_peer_url(url: str) -> bool:
    """etcd also accepts Unix sockets."""
    try:
        PeerUrl.parse(url)
    except ValueError:
        return False
    return True


FROM_ETCD: Mapping[str, Callable[[Iterable[Row]], Iterator[Row]]] = {
    ALARM: _alarms_from_etcd,
    AUTH: _auth_from_etcd,
    AUTH_ROLES: _roles_from_etcd,
    AUTH_USERS: _users_from_etcd,
    CLUSTER: _cluster_rows,
    KEY: partial(keys_from_etcd, reader(EtcdKeyValue)),
    LEASE: _leases_from_etcd,
    MEMBERS: _members_from_etcd,
    META: _meta_from_etcd,
    PREFIX_QUOTAS: _quotas_from_etcd,
}
"""The translator for each table. Given sorted rows, it yields sorted rows, and raises on a damaged
one.
"""

# To etcd


def keep_revision(rows: Iterable[Row], meta: Mapping[bytes, bytes]) -> Iterator[Row]:
    """Like `with_revision`, for the compact revision in esker's `meta`."""
    marks = (decode_int(meta[name]) for name in _REVISIONS.values() if name in meta)
    return with_revision(rows, max(marks, default=0))


def _meta_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    found = dict(rows)
    for name, ours in _REVISIONS.items():
        if ours in found:
            yield name, row_key(decode_int(found[ours]), 0)
    yield STORAGE_VERSION_KEY, _STORAGE_VERSION


def _leases_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, value in rows:
        lease = msgspec.msgpack.decode(value, type=LeaseRecord)
        yield key, _write_lease(EtcdLease(lease_id_of(key), lease.TTL, lease.remaining_ttl))


def _alarms_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    yield from sorted((_write_alarm(EtcdAlarm(*alarm_of(key))), b"") for key, _ in rows)


def _auth_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    row = dict(rows).get(AUTH_STATE)
    state = AuthState() if row is None else msgspec.msgpack.decode(row, type=AuthState)
    yield _ENABLED, bytes([state.enabled])
    yield _REVISION, state.revision.to_bytes(8, "big")


def _users_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for name, row in rows:
        user = msgspec.msgpack.decode(row, type=User)
        options = UserAddOptions(no_password=not user.hashed_password)
        yield name, _write_user(EtcdUser(name, user.hashed_password, list(user.roles), options))


def _roles_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for name, row in rows:
        role = msgspec.msgpack.decode(row, type=AuthRole)
        yield name, _write_role(EtcdRole(name, list(role.permissions)))


def _quotas_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for prefix, row in rows:
        quota = msgspec.msgpack.decode(row, type=PrefixQuota)
        limits = PrefixQuotaRequest(QuotaAction.SET, prefix, quota.max_bytes, quota.max_keys)
        yield prefix, _write_quota(limits)


def _members_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    members = [msgspec.msgpack.decode(row, type=Member) for _, row in rows]
    converted = {b"%x" % each.ID: EtcdMember(each.ID, each.peerURLs, each.name) for each in members}
    for key in sorted(converted):
        yield key, msgspec.json.encode(converted[key])


TO_ETCD: Mapping[str, Callable[[Iterable[Row]], Iterator[Row]]] = {
    ALARM: _alarms_to_etcd,
    AUTH: _auth_to_etcd,
    AUTH_ROLES: _roles_to_etcd,
    AUTH_USERS: _users_to_etcd,
    CLUSTER: _cluster_rows,
    KEY: keys_to_etcd,
    LEASE: _leases_to_etcd,
    MEMBERS: _members_to_etcd,
    META: _meta_to_etcd,
    PREFIX_QUOTAS: _quotas_to_etcd,
}
"""The same for the opposite direction."""
