"""Members: the cluster's members and their URLs, and the IDs of removed members.

These rows and Raft's configuration are the only record of the membership, and are committed
together with the entry that changes them.

Whether a change is valid depends only on these rows, so all members agree. Other checks, such as
whether enough members are reachable, run before the change is proposed.
"""

from __future__ import annotations

import builtins
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import TypeVar

import msgspec

from esker.mvcc.backend import META, Backend
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.apply.responses import MembersResponse
from esker.node.apply.schema import (
    ADOPTED,
    ANCESTOR,
    CLUSTER,
    CLUSTER_ID,
    CONF_STATE,
    END,
    FIRST,
    FORMER_URLS,
    MEMBERS,
    MEMBERS_REMOVED,
    ORIGIN,
    PAST,
    REPAIR,
    UINT64_MAX,
    VERSIONS,
    id_key,
    member_id_of,
)
from esker.protocol.errors import (
    InvalidArgument,
    LearnerNotReady,
    MemberExists,
    MemberNotFound,
    MemberUrlsInvalid,
    NotLearner,
    PeerUrlExists,
)
from esker.protocol.messages import Member, MemberUpdateRequest
from esker.raft.core.types import ConfState

T = TypeVar("T")


class ChangeKind(IntEnum):
    """These numbers are stored in the log, and must never change."""

    ADD = 0
    REMOVE = 1
    PROMOTE = 2


class MemberChange(msgspec.Struct, omit_defaults=True):
    """A membership change as stored in the log. REMOVE and PROMOTE use only the member's ID.

    An ADD of a learner may remove the damaged member `replaces` in the same step.
    """

    request_id: int
    kind: ChangeKind
    member: Member
    replaces: int = 0


class Repair(msgspec.Struct):
    """How often a member and its predecessors were replaced, and whether it should vote again.

    `name` and `clientURLs` are those that it had before, for use until it publishes its own.
    """

    count: int = 0
    was_voter: bool = False
    name: str = ""
    clientURLs: list[str] = []


class Past(msgspec.Struct, frozen=True):
    """The clusters that a cluster replaces, through any number of recoveries.

    `origins` has, for each, the (term, index) up to which this cluster's log continues that one's,
    or (0, 0) if a snapshot came in between. `urls` are their peer URLs.
    """

    origins: dict[int, tuple[int, int]] = {}
    urls: list[str] = []

    def plus(self, other: Past) -> Past:
        """Both together. Of two entries for one origin, that of `other` counts."""
        origins = {each: end for each, end in (self.origins | other.origins).items() if each}
        return Past(origins, sorted({*self.urls, *other.urls}))

    def at(self, urls: Iterable[str]) -> Past:
        """The past of a cluster at `urls`. At none of the old addresses, it is only a copy."""
        return self if any(url in self.urls for url in urls) else Past()


def encode_change(change: MemberChange) -> bytes:
    return _ENCODE(change)


def decode_change(context: bytes) -> MemberChange:
    """Raises ValueError if `context` is not an encoded change."""
    try:
        return _DECODE_CHANGE(context)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"malformed membership change: {error}") from error


def new_id(peer_urls: Iterable[str], token: str, salt: str = "") -> int:
    """A nonzero member ID, as etcd derives it from the sorted URLs, the token and the salt.

    The initial members use no salt, because each must derive the same IDs from the same flags.
    Later members have one, so that a reused URL gets a new ID.
    """
    return _id_of("".join((*sorted(peer_urls), token, salt)).encode())


def new_cluster_id(members: Iterable[Member], source: str = "") -> int:
    """A new cluster's ID, as etcd derives it from the initial members' IDs. Unlike in etcd, that of
    a restored cluster also depends on `source`, the snapshot's digest.
    """
    return _id_of(b"".join(sorted(id_key(member.ID) for member in members)) + source.encode())


def _id_of(data: bytes) -> int:
    return int.from_bytes(hashlib.sha1(data, usedforsecurity=False).digest()[:8]) or 1


def first_members(initial_cluster: Mapping[str, Sequence[str]], token: str) -> list[Member]:
    """A new cluster's voters, sorted by ID. `initial_cluster` maps names to peer URLs.

    The members have no names yet; each publishes its own when it starts.
    """
    members = [
        Member(new_id(urls, token), peerURLs=sorted(urls)) for urls in initial_cluster.values()
    ]
    return sorted(members, key=lambda member: member.ID)


def urls_of(members: Iterable[Member]) -> frozenset[str]:
    return frozenset(url for member in members for url in member.peerURLs)


def past_of_snapshot(rows: Mapping[bytes, bytes], members: Mapping[bytes, bytes]) -> bytes:
    """The row PAST for a cluster that is restored from these rows of CLUSTER and MEMBERS.

    A file from etcd names no origin, so a hash of its member IDs stands in.
    """
    earlier = _DECODE_PAST(rows[PAST]) if PAST in rows else Past()
    if ORIGIN not in rows and PAST in rows:  # It was restored, and has not run since.
        return rows[PAST]
    named = [member_id_of(rows[key]) for key in (ORIGIN, ANCESTOR) if key in rows]
    origins = named or [new_id((key.hex() for key in members), "")]
    urls = sorted(urls_of(map(_DECODE_MEMBER, members.values())))
    own = Past(dict.fromkeys([*origins, *earlier.origins], (0, 0)), urls)
    return _ENCODE(earlier.at(urls).plus(own))


class Members:
    """The membership as of the last applied entry.

    - `cluster_id`: a hash of the initial members' URLs and the token. A cluster recreated with the
      same settings gets the same ID as the old one, whose members may still be running.
    - `origin`: a random number that tells those two clusters apart; members with different origins
      reject each other. Otherwise an old member with a longer log could win an election, and writes
      that the new cluster has acknowledged would be lost. It is drawn at the cluster's birth. A
      cluster that e7bb3e32 has begun gets it from the first publication instead.
    - `past`: the clusters that this one replaces.
    - `adopted`: the (term, index) at which it took over from etcd, or None.
    - `conf_state`: Raft's configuration, which lists exactly the current members.

    A removed member's ID is never reused, and no two members share a URL.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._members: dict[int, Member] = {}
        self._removed: set[int] = set()
        self._versions: dict[int, int] = {}
        self._repairs: dict[int, Repair] = {}
        self.cluster_id = 0
        self.origin = 0
        self.past = Past()
        self.adopted: tuple[int, int] | None = None
        self.conf_state = ConfState()
        self._observers: list[Callable[[], None]] = []

    def observe(self, changed: Callable[[], None]) -> None:
        """Call `changed` after every later change, including a snapshot installation."""
        self._observers.append(changed)

    def _changed(self) -> None:
        for changed in self._observers:
            changed()

    def restore(self) -> None:
        """Load the rows. A new backend has none."""
        backend = self._backend
        rows = backend.range(MEMBERS, FIRST, END, 0)
        self._members = {member_id_of(key): _DECODE_MEMBER(row) for key, row in rows}
        self._removed = {
            member_id_of(key) for key, _ in backend.range(MEMBERS_REMOVED, FIRST, END, 0)
        }
        self.cluster_id = self._read(CLUSTER_ID, member_id_of, 0)
        self.origin = self._read(ORIGIN, member_id_of, 0)
        ancestor = {self._read(ANCESTOR, member_id_of, 0): (0, 0)}
        former = Past().plus(Past(ancestor, self._read(FORMER_URLS, _DECODE_STRINGS, [])))
        self.past = self._read(PAST, _DECODE_PAST, former if former.urls else Past())
        self.adopted = self._read(ADOPTED, _DECODE_ENTRY_ID, None)
        self._versions = self._read(VERSIONS, _DECODE_VERSIONS, {})
        repairs = {
            number: backend.get(CLUSTER, REPAIR + id_key(number)) for number in self._members
        }
        self._repairs = {number: _DECODE_REPAIR(row) for number, row in repairs.items() if row}
        row = backend.get(META, CONF_STATE)
        self.conf_state = ConfState() if row is None else _DECODE_CONF_STATE(row)
        self._changed()

    def bootstrap(self, members: Iterable[Member], source: str = "") -> None:
        """Write a new cluster's initial configuration, identically on every initial member."""
        first = sorted(members, key=lambda member: member.ID)
        self._begin(new_cluster_id(first, source), first)
        if source:
            self._put_past(self.past.at(urls_of(first)))

    def adopt(
        self,
        cluster_id: int,
        members: Sequence[Member],
        removed: set[int],
        last: tuple[int, int],
        origin: int,
    ) -> None:
        """Continue an etcd cluster whose log ends at `last`. `members` are sorted by ID.

        They lose their names, because a name says that an esker process has used the member's ID.
        """
        self._begin(cluster_id, [msgspec.structs.replace(each, name="") for each in members])
        self._removed, self.adopted = set(removed), last
        for number in sorted(removed):
            self._backend.put(MEMBERS_REMOVED, id_key(number), b"")
        self._backend.put(CLUSTER, ADOPTED, _ENCODE(last))
        self.put_origin(origin)

    def put_origin(self, origin: int) -> None:
        self.origin = origin
        self._backend.put(CLUSTER, ORIGIN, id_key(origin))

    def _begin(self, cluster_id: int, first: Sequence[Member]) -> None:
        assert not self._members and not self._removed, "bootstrap of a store that has members"
        assert len({member.ID for member in first}) == len(first), "two first members of one id"
        for member in first:
            self._write(member)
        self.cluster_id = cluster_id
        self._backend.put(CLUSTER, CLUSTER_ID, id_key(self.cluster_id))
        self.put_conf_state(
            ConfState(
                voters=tuple(member.ID for member in first if not member.isLearner),
                learners=tuple(member.ID for member in first if member.isLearner),
            )
        )
        self._changed()

    def keep_only(self, own: Member, past: Past, seats: Sequence[Member]) -> None:
        """Make `own` the only voter. Each of `seats` becomes a learner that waits for a repair."""
        self._put_past(past)
        for member in self.list():
            if own.ID != member.ID:
                self._remove(member.ID)
        self._write(msgspec.structs.replace(own, isLearner=False))
        for seat in seats:
            self._write(Member(seat.ID, peerURLs=seat.peerURLs, isLearner=True))
            self._put_repair(seat.ID, Repair(0, not seat.isLearner, seat.name, seat.clientURLs))
        self.put_conf_state(ConfState((own.ID,), tuple(sorted(seat.ID for seat in seats))))

    def get(self, number: int) -> Member | None:
        return self._members.get(number)

    def require(self, number: int) -> Member:
        member = self._members.get(number)
        if member is None:
            raise MemberNotFound
        return member

    def list(self) -> builtins.list[Member]:
        """All members, sorted by ID."""
        return [self._members[number] for number in sorted(self._members)]

    @property
    def version(self) -> int:
        """The lowest protocol version of the members that have started.

        Check it before proposing an entry, never while applying one: during an upgrade, a member
        that applied a publication with its old build sees a lower version than the others.
        """
        return min(self.versions().values(), default=1)

    def versions(self) -> dict[int, int]:
        """The protocol version of each member that has started; 1 if it has published none."""
        return {each.ID: self._versions.get(each.ID, 1) for each in self.list() if each.name}

    def removed(self) -> builtins.list[int]:
        """The IDs of all former members, sorted."""
        return sorted(self._removed)

    def is_removed(self, number: int) -> bool:
        return number in self._removed

    def is_learner(self, number: int) -> bool:
        member = self._members.get(number)
        return member is not None and member.isLearner

    def is_voter(self, number: int) -> bool:
        member = self._members.get(number)
        return member is not None and not member.isLearner

    def repair_of(self, number: int) -> Repair:
        return self._repairs.get(number) or Repair()

    def returning(self) -> builtins.list[int]:
        """The IDs that a repair or a recovery has given to former voters."""
        return [each.ID for each in self.list() if self.repair_of(each.ID).was_voter]

    def check(self, change: MemberChange) -> None:
        """Raise an error if `change` is invalid:

        - MemberExists: the ID belongs to a current or removed member.
        - PeerUrlExists: a URL is listed twice or belongs to another member.
        - MemberUrlsInvalid: there is no URL.
        - InvalidArgument: the ID is out of range.
        - MemberNotFound: the member does not exist.
        - NotLearner, LearnerNotReady: the member to promote is not a learner, or has never started.
        """
        member = change.member
        if change.kind == ChangeKind.ADD:
            if not 0 < member.ID <= UINT64_MAX:
                raise InvalidArgument(f"member ID {member.ID} is not a nonzero 64-bit number")
            if member.ID in self._members or member.ID in self._removed:
                raise MemberExists
            if change.replaces:
                self.require(change.replaces)
            self._check_urls(change.replaces, member.peerURLs)
            return
        current = self.require(member.ID)
        if change.kind == ChangeKind.PROMOTE:
            if not current.isLearner:
                raise NotLearner
            if not current.name:
                raise LearnerNotReady

    def apply(self, change: MemberChange) -> MembersResponse:
        """Apply a change that `check` has accepted at the same log position."""
        member = change.member
        if change.kind == ChangeKind.ADD:
            if old := change.replaces:
                before, known = self.repair_of(old), _as_listed(self, self._members[old])
                was_voter = before.was_voter or self.is_voter(old)
                repair = Repair(before.count + 1, was_voter, known.name, known.clientURLs)
                self._remove(old)
                self._put_repair(member.ID, repair)
            self._write(member)
        elif change.kind == ChangeKind.REMOVE:
            self._remove(member.ID)
        else:
            current = self._members[member.ID]
            self._write(msgspec.structs.replace(current, isLearner=False))
        self._changed()
        return MembersResponse(listed(self), member if change.kind == ChangeKind.ADD else None)

    def update(self, request: MemberUpdateRequest) -> MembersResponse:
        """Replace a member's peer URLs. Raises MemberNotFound, MemberUrlsInvalid, PeerUrlExists."""
        current = self.require(request.ID)
        self._check_urls(request.ID, request.peerURLs)
        self._write(msgspec.structs.replace(current, peerURLs=request.peerURLs))
        self._changed()
        return MembersResponse(listed(self))

    def publish(self, request: MemberAttributesRequest) -> MembersResponse:
        """Store a started member's name, client URLs and version. Raises MemberNotFound."""
        current = self.require(request.ID)
        self._write(
            msgspec.structs.replace(current, name=request.name, clientURLs=request.clientURLs)
        )
        versions = {number: known for number, known in self._versions.items() if self.get(number)}
        self._versions = versions | {request.ID: request.version}
        self._backend.put(CLUSTER, VERSIONS, _ENCODE(self._versions))
        if request.origin and not self.origin:
            self.put_origin(request.origin)
        self._changed()
        return MembersResponse(listed(self))

    def put_conf_state(self, conf_state: ConfState) -> None:
        """Store Raft's configuration as of the current entry."""
        self.conf_state = conf_state
        self._backend.put(META, CONF_STATE, msgspec.msgpack.encode(conf_state))

    def check_invariants(self) -> None:
        assert not self._removed & self._members.keys(), self._removed
        urls = [url for member in self._members.values() for url in member.peerURLs]
        assert len(urls) == len(set(urls)), urls

    def _check_urls(self, number: int, urls: Sequence[str]) -> None:
        if not urls:
            raise MemberUrlsInvalid
        if len(set(urls)) != len(urls):
            raise PeerUrlExists
        for member in self._members.values():
            if number != member.ID and not set(urls).isdisjoint(member.peerURLs):
                raise PeerUrlExists

    def _remove(self, number: int) -> None:
        del self._members[number]
        self._removed.add(number)
        self._backend.delete(MEMBERS, id_key(number))
        if self._repairs.pop(number, None):
            self._backend.delete(CLUSTER, REPAIR + id_key(number))
        self._backend.put(MEMBERS_REMOVED, id_key(number), b"")

    def _read(self, key: bytes, decode: Callable[[bytes], T], default: T) -> T:
        row = self._backend.get(CLUSTER, key)
        return default if row is None else decode(row)

    def _put_past(self, past: Past) -> None:
        self.past = past
        self._backend.put(CLUSTER, PAST, _ENCODE(past))

    def _put_repair(self, number: int, repair: Repair) -> None:
        self._repairs[number] = repair
        self._backend.put(CLUSTER, REPAIR + id_key(number), _ENCODE(repair))

    def _write(self, member: Member) -> None:
        self._members[member.ID] = member
        self._backend.put(MEMBERS, id_key(member.ID), _ENCODE(member))


def listed(members: Members) -> list[Member]:
    """The members as clients and peers see them, sorted by ID.

    One that is being repaired keeps its name, because Cluster API removes members that have none.
    """
    return [_as_listed(members, member) for member in members.list()]


def is_under_repair(members: Members, member: Member) -> bool:
    """Whether a repair has added `member`, and it is not what it was before yet."""
    repair = members.repair_of(member.ID)
    return repair.count > 0 and (not member.name or (repair.was_voter and member.isLearner))


def _as_listed(members: Members, member: Member) -> Member:
    if member.name:
        return member
    repair = members.repair_of(member.ID)
    return msgspec.structs.replace(member, name=repair.name, clientURLs=repair.clientURLs)


_ENCODE = msgspec.msgpack.Encoder().encode
_DECODE_MEMBER = msgspec.msgpack.Decoder(Member).decode
_DECODE_STRINGS = msgspec.msgpack.Decoder(list[str]).decode
_DECODE_ENTRY_ID = msgspec.msgpack.Decoder(tuple[int, int]).decode
_DECODE_PAST = msgspec.msgpack.Decoder(Past).decode
_DECODE_VERSIONS = msgspec.msgpack.Decoder(dict[int, int]).decode
_DECODE_REPAIR = msgspec.msgpack.Decoder(Repair).decode
_DECODE_CHANGE = msgspec.msgpack.Decoder(MemberChange).decode
_DECODE_CONF_STATE = msgspec.msgpack.Decoder(ConfState).decode
