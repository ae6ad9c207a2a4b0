"""Questions between members, their answers, and refusals of questions that cannot be decoded."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from esker.node.peer_calls import PeerCall, PeerCalls
from esker.raft.net.transport import CallFailed


class Question(msgspec.Struct):
    name: str = ""
    numbers: list[int] = []


async def _answer(question: Question) -> Question:
    return Question(f"answer to {question.name}", question.numbers)


@pytest.fixture
def calls() -> PeerCalls:
    calls = PeerCalls(SimpleNamespace())  # type: ignore[arg-type]
    calls.answer(PeerCall.HASH_KV, Question, _answer)
    return calls


async def test_a_question_is_answered(calls: PeerCalls) -> None:
    body = msgspec.msgpack.encode({"name": "n", "numbers": [1], "later": "field"})
    answer = await calls.serve(7, PeerCall.HASH_KV, body)
    assert msgspec.msgpack.decode(answer, type=Question) == Question("answer to n", [1])


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (99, b"\x80"),
        (PeerCall.HASH_KV, b""),
        (PeerCall.HASH_KV, b"\x81"),
        (PeerCall.HASH_KV, b"\x80\x80"),
        (PeerCall.HASH_KV, b"\x81\xa4name\x01"),
        (PeerCall.HASH_KV, b"\x81\xa4name\xa2\xff\xfe"),
        (PeerCall.HASH_KV, b"\x81\xa7numbers\xdd\xff\xff\xff\xff"),
        (PeerCall.HASH_KV, b"\x81\xa1x" + b"\x91" * 50_000 + b"\x90"),
    ],
)
async def test_a_question_that_cannot_be_decoded_is_refused(
    calls: PeerCalls, kind: int, body: bytes
) -> None:
    with pytest.raises(CallFailed):
        await calls.serve(7, kind, body)


@pytest.mark.parametrize("answer", [b"", b"\x81\xa4name\xa2\xff\xfe", b"\x91" * 50_000])
async def test_an_answer_that_cannot_be_decoded(answer: bytes) -> None:
    class Transport:
        async def call(self, member: int, kind: int, body: bytes, seconds: float) -> bytes:
            return answer

    calls = PeerCalls(Transport())  # type: ignore[arg-type]
    with pytest.raises(CallFailed, match="malformed answer"):
        await calls.ask(2, PeerCall.HASH_KV, Question(), Question, 5.0)
