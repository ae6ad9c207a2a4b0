"""Asks other members on behalf of a client that can reach only this one, such as a browser."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from esker.node.api import errors
from esker.node.api.messages import EmptyMessage
from esker.node.apply.members import Members
from esker.node.net.peer_rpc import Answer, PeerMethod, PeerRpc
from esker.raft.net.transport import CallFailed, PeerUnavailable


class MemberForwarder:
    """The questions without content that members ask each other for their clients."""

    def __init__(self, members: Members, peer_rpc: PeerRpc) -> None:
        self._members = members
        self._peer_rpc = peer_rpc

    async def ask(
        self, member: int, kind: PeerMethod, answer: type[Answer], seconds: float
    ) -> Answer:
        """Return the answer of `member`.

        Raises MemberNotFound if the cluster has no such member, and MemberUnreachable if the member
        does not answer within `seconds`, or refuses.
        """
        if self._members.get(member) is None:
            raise errors.MemberNotFound
        try:
            return await self._peer_rpc.ask(member, kind, EmptyMessage(), answer, seconds)
        except (PeerUnavailable, CallFailed) as error:
            raise errors.MemberUnreachable(f"member {member:x} does not answer: {error}") from error

    def answer(self, kind: PeerMethod, handler: Callable[[], Awaitable[Any]]) -> None:
        """Use `handler()` to answer all questions of this kind."""

        async def answer(_question: EmptyMessage) -> Any:
            try:
                return await handler()
            except errors.ApplyError as error:
                raise CallFailed(str(error)) from error

        self._peer_rpc.answer(kind, EmptyMessage, answer)
