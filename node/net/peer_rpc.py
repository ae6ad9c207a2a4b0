"""Questions between members. The services of a member use them when only another member knows the
answer, for instance the leader. The questions use the same connections as raft's messages. Each
question gets one answer.

Each question has a kind, which is a number, and a Struct as its content. The answer is another
Struct, or a refusal with its reason. All are sent as msgpack. The kinds are part of the protocol
between members: a new kind gets a new number, and the number of a deleted kind is never used again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import Any, TypeVar

import msgspec

from esker.raft.net.transport import CallFailed, Transport

Question = TypeVar("Question")
Answer = TypeVar("Answer")

_ENCODE = msgspec.msgpack.Encoder().encode


class PeerMethod(IntEnum):
    LEASE_RENEW = 1
    LEASE_TIME_TO_LIVE = 2
    HASH_KV = 3
    CHANGE_MEMBERS = 4
    STATUS = 5
    DEFRAGMENT = 6


class PeerRpc:
    """Asks other members, and answers their questions.

    `_answers` has the decoder and the handler for each kind that this member answers.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._answers: dict[int, tuple[Any, Callable[[Any], Awaitable[Any]]]] = {}

    def answer(
        self,
        kind: PeerMethod,
        question: type[Question],
        handler: Callable[[Question], Awaitable[Any]],
    ) -> None:
        """Use `handler(question)` to answer all questions of this kind. The handler raises
        CallFailed, with the reason, to refuse a question.
        """
        assert kind not in self._answers, f"{kind.name} is answered already"
        self._answers[kind] = (msgspec.msgpack.Decoder(question), handler)

    async def serve(self, _sender: int, kind: int, body: bytes) -> bytes:
        """Return the encoded answer to a question of another member.

        Raises CallFailed if the handler refuses the question, if the question cannot be decoded, or
        if there is no handler for this kind.
        """
        known = self._answers.get(kind)
        if known is None:
            raise CallFailed(f"unknown call {kind}")
        decoder, handler = known
        try:
            question = decoder.decode(body)
        except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors.
            raise CallFailed(f"malformed call {kind}: {error}") from error
        return _ENCODE(await handler(question))

    async def ask(
        self, member: int, kind: PeerMethod, question: Any, answer: type[Answer], seconds: float
    ) -> Answer:
        """Ask `member` and return its answer.

        Raises PeerUnavailable if there is no connection, or no answer within `seconds`. Raises
        CallFailed if the member refuses the question, or if its answer cannot be decoded.
        """
        body = await self._transport.call(member, kind, _ENCODE(question), seconds)
        try:
            return msgspec.msgpack.decode(body, type=answer)
        except (ValueError, RecursionError) as error:
            raise CallFailed(f"malformed answer to call {kind}: {error}") from error
