"""Members: the members of the cluster with their URLs, and the ids of removed members.

The membership is stored only in these rows, together with raft's configuration. They are written in
the same commit as the entry that changes them.

Whether a change is allowed depends only on these rows, so all members decide in the same way. Other
checks, for example whether enough members can be reached, are made before the change is proposed.
"""

from __future__ import annotations

import builtins
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import IntEnum

import msgspec

from esker.mvcc.backend import META, Backend
from esker.node.api.errors import (
    InvalidArgument,
    LearnerNotReady,
    MemberExists,
    MemberNotFound,
    MemberUrlsInvalid,
    NotLearner,
    PeerUrlExists,
)
from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.api.messages import Member, MemberUpdateRequest
from esker.node.apply.responses import MembersResponse
from esker.node.apply.schema import (
    CLUSTER,
    CLUSTER_ID,
    CONF_STATE,
    END,
    FIRST,
    MEMBERS,
    MEMBERS_REMOVED,
    ORIGIN,
    UINT64_MAX,
    id_key,
    member_id_of,
)
from esker.raft.core.types import ConfState


class ChangeKind(IntEnum):
    """The kind of a membership change. The numbers are stored in the log, so they must never
    change.
    """

    ADD = 0
    REMOVE = 1
    PROMOTE = 2


class MemberChange(msgspec.Struct, omit_defaults=True):
    """A membership change, as it is stored in the log. For REMOVE and PROMOTE only the ID of
    `member` is used.
    """

    request_id: int
    kind: ChangeKind
    member: Member


def encode_change(change: MemberChange) -> bytes:
    return _ENCODE(change)


def decode_change(context: bytes) -> MemberChange:
    """Decode a change from the log. Raises ValueError if the bytes are not a change."""
    try:
        return _DECODE_CHANGE(context)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"malformed membership change: {error}") from error


def new_id(peer_urls: Iterable[str], token: str, salt: str = "") -> int:
    """Return a new id for a member: the first 8 bytes of the BLAKE2b hash of its sorted URLs, the
    token and the salt, as a big-endian number that is never 0.

    Each part ends in a zero byte, so that different lists never have the same bytes. The first
    members have no salt, because each of them must compute the same ids from the same flags. For a
    member that is added later, the salt is the time. So it gets a new id even if its URL was used
    before.
    """
    digest = hashlib.blake2b(digest_size=8)
    for part in (*sorted(peer_urls), "", token, salt):
        digest.update(part.encode() + b"\0")
    return int.from_bytes(digest.digest(), "big") or 1


def new_cluster_id(members: Iterable[Member], token: str, source: str = "") -> int:
    """Return the id of a new cluster. It is computed like a member's id, from the ids of the
    first members (ascending, in hex) and the token. If the cluster is restored from a snapshot,
    `source` is the digest of the snapshot.
    """
    return new_id((f"{member.ID:016x}" for member in members), token, f"cluster{source}")


def first_members(initial_cluster: Mapping[str, Sequence[str]], token: str) -> list[Member]:
    """Return the voters of a new cluster, ascending by ID. `initial_cluster` has the peer URLs for
    each name.

    The members have no names yet. Each member publishes its name when it starts.
    """
    members = [
        Member(new_id(urls, token), peerURLs=sorted(urls)) for urls in initial_cluster.values()
    ]
    return sorted(members, key=lambda member: member.ID)


class Members:
    """The membership after the last applied entry.

    - `cluster_id`: a hash of the first members' URLs and the token. If a cluster is created again
      with the same settings, it has the same id as the old one, whose members may still run.
    - `origin`: a random number that distinguishes these two clusters. Members with different
      origins refuse each other. Otherwise a member of the old cluster with a longer log could win
      an election, and writes that the new cluster has confirmed would be lost. The number comes
      from the first member that publishes its name. Until then it is 0.
    - `conf_state`: raft's configuration. It has exactly the current members.

    The id of a removed member is never used again, and two members never have the same URL.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._members: dict[int, Member] = {}
        self._removed: set[int] = set()
        self.cluster_id = 0
        self.origin = 0
        self.conf_state = ConfState()
        self._observers: list[Callable[[], None]] = []

    def observe(self, changed: Callable[[], None]) -> None:
        """Call `changed` after each later change, also when a snapshot has replaced all rows."""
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
        row = backend.get(CLUSTER, CLUSTER_ID)
        self.cluster_id = 0 if row is None else member_id_of(row)
        row = backend.get(CLUSTER, ORIGIN)
        self.origin = 0 if row is None else member_id_of(row)
        row = backend.get(META, CONF_STATE)
        self.conf_state = ConfState() if row is None else _DECODE_CONF_STATE(row)
        self._changed()

    def bootstrap(self, members: Iterable[Member], token: str, source: str = "") -> None:
        """Write the first configuration of a new cluster. All first members write the same rows."""
        first = sorted(members, key=lambda member: member.ID)
        assert not self._members and not self._removed, "bootstrap of a store that has members"
        assert len({member.ID for member in first}) == len(first), "two first members of one id"
        for member in first:
            self._write(member)
        self.cluster_id = new_cluster_id(first, token, source)
        self._backend.put(CLUSTER, CLUSTER_ID, id_key(self.cluster_id))
        self.put_conf_state(
            ConfState(
                voters=tuple(member.ID for member in first if not member.isLearner),
                learners=tuple(member.ID for member in first if member.isLearner),
            )
        )

    def keep_only(self, number: int) -> None:
        """Make `number` the only member, after the majority of the members was lost. All others
        become removed members, and the cluster gets a new origin.
        """
        for member in self.list():
            if number != member.ID:
                self._remove(member.ID)
        self._write(msgspec.structs.replace(self._members[number], isLearner=False))
        self.put_conf_state(ConfState(voters=(number,)))
        self.origin = 0
        self._backend.delete(CLUSTER, ORIGIN)

    def get(self, number: int) -> Member | None:
        return self._members.get(number)

    def list(self) -> builtins.list[Member]:
        """Return all members, ascending by ID."""
        return [self._members[number] for number in sorted(self._members)]

    def is_removed(self, number: int) -> bool:
        return number in self._removed

    def is_learner(self, number: int) -> bool:
        member = self._members.get(number)
        return member is not None and member.isLearner

    def is_voter(self, number: int) -> bool:
        member = self._members.get(number)
        return member is not None and not member.isLearner

    def check(self, change: MemberChange) -> None:
        """Raise an error if the membership forbids `change`:

        - MemberExists: the id belongs to a current or a removed member.
        - PeerUrlExists: a URL is used twice, or by another member.
        - MemberUrlsInvalid: there is no URL.
        - InvalidArgument: the id is out of range.
        - MemberNotFound: the member to change does not exist.
        - NotLearner, LearnerNotReady: the member to promote is not a learner, or has not started
          yet.
        """
        member = change.member
        if change.kind == ChangeKind.ADD:
            if not 0 < member.ID <= UINT64_MAX:
                raise InvalidArgument(f"member id {member.ID} does not fit 64 bits without a sign")
            if member.ID in self._members or member.ID in self._removed:
                raise MemberExists
            self._check_urls(member.ID, member.peerURLs)
            return
        present = self._present(member.ID)
        if change.kind == ChangeKind.PROMOTE:
            if not present.isLearner:
                raise NotLearner
            if not present.name:
                raise LearnerNotReady

    def apply(self, change: MemberChange) -> MembersResponse:
        """Execute a change that `check` has allowed at the same position of the log."""
        member = change.member
        if change.kind == ChangeKind.ADD:
            self._write(member)
        elif change.kind == ChangeKind.REMOVE:
            self._remove(member.ID)
        else:
            present = self._members[member.ID]
            self._write(msgspec.structs.replace(present, isLearner=False))
        self._changed()
        return MembersResponse(self.list(), member if change.kind == ChangeKind.ADD else None)

    def update(self, request: MemberUpdateRequest) -> MembersResponse:
        """Replace the peer URLs of a member.

        Raises MemberNotFound if there is no such member, MemberUrlsInvalid if there is no URL, and
        PeerUrlExists if a URL is used twice or by another member.
        """
        present = self._present(request.ID)
        self._check_urls(request.ID, request.peerURLs)
        self._write(msgspec.structs.replace(present, peerURLs=request.peerURLs))
        self._changed()
        return MembersResponse(self.list())

    def publish(self, request: MemberAttributesRequest) -> MembersResponse:
        """Store the name and the client URLs of a member that has started. Raises MemberNotFound
        if the member was removed since then.
        """
        present = self._present(request.ID)
        self._write(
            msgspec.structs.replace(present, name=request.name, clientURLs=request.clientURLs)
        )
        if request.origin and not self.origin:
            self.origin = request.origin
            self._backend.put(CLUSTER, ORIGIN, id_key(self.origin))
        self._changed()
        return MembersResponse(self.list())

    def put_conf_state(self, conf_state: ConfState) -> None:
        """Store raft's configuration after the current entry."""
        self.conf_state = conf_state
        self._backend.put(META, CONF_STATE, msgspec.msgpack.encode(conf_state))

    def check_invariants(self) -> None:
        assert not self._removed & self._members.keys(), self._removed
        urls = [url for member in self._members.values() for url in member.peerURLs]
        assert len(urls) == len(set(urls)), urls

    def _present(self, number: int) -> Member:
        member = self._members.get(number)
        if member is None:
            raise MemberNotFound
        return member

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
        self._backend.put(MEMBERS_REMOVED, id_key(number), b"")

    def _write(self, member: Member) -> None:
        self._members[member.ID] = member
        self._backend.put(MEMBERS, id_key(member.ID), _ENCODE(member))


_ENCODE = msgspec.msgpack.Encoder().encode
_DECODE_MEMBER = msgspec.msgpack.Decoder(Member).decode
_DECODE_CHANGE = msgspec.msgpack.Decoder(MemberChange).decode
_DECODE_CONF_STATE = msgspec.msgpack.Decoder(ConfState).decode
