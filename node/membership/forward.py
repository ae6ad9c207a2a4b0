"""Calls other members on behalf of a client that can reach only this one, such as a browser."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from esker.node.apply.members import Members
from esker.node.net.peer_rpc import PeerMethod, PeerRpc, Response
from esker.protocol import errors
from esker.protocol.messages import EmptyMessage
from esker.raft.net.transport import CallFailed, PeerUnavailable


class MemberForwarder:
    """Sends and serves the argument-less RPCs that members forward for their clients."""

    def __init__(self, own: int, members: Members, peer_rpc: PeerRpc) -> None:
        self._own = own
        self._members = members
        self._peer_rpc = peer_rpc
        self._handlers: dict[PeerMethod, Callable[[], Awaitable[Any]]] = {}

    async def ask(
        self, member: int, kind: PeerMethod, response_type: type[Response], seconds: float
    ) -> Response:
        """Call `member`, which may be this one, and return its response.

        Raises MemberNotFound, or MemberUnreachable if another fails or takes over `seconds`.
        """
        if member == self._own:
            response: Response = await self._handlers[kind]()
            return response
        if self._members.get(member) is None:
            raise errors.MemberNotFound
        try:
            return await self._peer_rpc.call(member, kind, EmptyMessage(), response_type, seconds)
        except (PeerUnavailable, CallFailed) as error:
            raise errors.MemberUnreachable(f"member {member:x} is unreachable: {error}") from error

    def register(self, kind: PeerMethod, handler: Callable[[], Awaitable[Any]]) -> None:
        async def serve(_request: EmptyMessage) -> Any:
            try:
                return await handler()
            except errors.ApplyError as error:
                raise CallFailed(str(error)) from error

        self._handlers[kind] = handler
        self._peer_rpc.register(kind, EmptyMessage, serve)
