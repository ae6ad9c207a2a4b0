"""Asks other members on behalf of a client that can reach only this one, such as a browser."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from esker.node.apply import errors
from esker.node.apply.members import Members
from esker.node.peer_calls import Answer, PeerCall, PeerCalls
from esker.node.wire.messages import EmptyMessage
from esker.raft.net.transport import CallFailed, PeerUnavailable


class OtherMembers:
    """The questions without content that members ask each other for their clients."""

    def __init__(self, members: Members, peer_calls: PeerCalls) -> None:
        self._members = members
        self._peer_calls = peer_calls

    async def ask(
        self, member: int, kind: PeerCall, answer: type[Answer], seconds: float
    ) -> Answer:
        """Return the answer of `member`.

        Raises MemberNotFound if the cluster has no such member, and MemberSilent if the member does
        not answer within `seconds`, or refuses.
        """
        if self._members.get(member) is None:
            raise errors.MemberNotFound
        try:
            return await self._peer_calls.ask(member, kind, EmptyMessage(), answer, seconds)
        except (PeerUnavailable, CallFailed) as error:
            raise errors.MemberSilent(f"member {member:x} does not answer: {error}") from error

    def answer(self, kind: PeerCall, handler: Callable[[], Awaitable[Any]]) -> None:
        """Use `handler()` to answer all questions of this kind."""

        async def answer(_question: EmptyMessage) -> Any:
            try:
                return await handler()
            except errors.ApplyError as error:
                raise CallFailed(str(error)) from error

        self._peer_calls.answer(kind, EmptyMessage, answer)
