"""Questions between members, their answers, and refusals of questions that cannot be decoded."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.raft.net.transport import CallFailed


class Question(msgspec.Struct):
    name: str = ""
    numbers: list[int] = []


async def _answer(question: Question) -> Question:
    return Question(f"answer to {question.name}", question.numbers)


@pytest.fixture
def calls() -> PeerRpc:
    calls = PeerRpc(SimpleNamespace())  # type: ignore[arg-type]
    calls.register(PeerMethod.HASH_KV, Question, _answer)
    return calls


async def test_a_question_is_answered(calls: PeerRpc) -> None:
    body = msgspec.msgpack.encode({"name": "n", "numbers": [1], "later": "field"})
    answer = await calls.serve(7, PeerMethod.HASH_KV, body)
    assert msgspec.msgpack.decode(answer, type=Question) == Question("answer to n", [1])


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (99, b"\x80"),
        (PeerMethod.HASH_KV, b""),
        (PeerMethod.HASH_KV, b"\x81"),
        (PeerMethod.HASH_KV, b"\x80\x80"),
        (PeerMethod.HASH_KV, b"\x81\xa4name\x01"),
        (PeerMethod.HASH_KV, b"\x81\xa4name\xa2\xff\xfe"),
        (PeerMethod.HASH_KV, b"\x81\xa7numbers\xdd\xff\xff\xff\xff"),
        pytest.param(PeerMethod.HASH_KV, b"\x81\xa1x" + b"\x91" * 1_000_000 + b"\x90", id="deep"),
    ],
)
async def test_a_question_that_cannot_be_decoded_is_refused(
    calls: PeerRpc, kind: int, body: bytes
) -> None:
    with pytest.raises(CallFailed):
        await calls.serve(7, kind, body)


@pytest.mark.parametrize("answer", [b"", b"\x81\xa4name\xa2\xff\xfe", b"\x91" * 50_000])
async def test_an_answer_that_cannot_be_decoded(answer: bytes) -> None:
    class Transport:
        async def call(self, member: int, kind: int, body: bytes, seconds: float) -> bytes:
            return answer

    calls = PeerRpc(Transport())  # type: ignore[arg-type]
    with pytest.raises(CallFailed, match="malformed response"):
        await calls.call(2, PeerMethod.HASH_KV, Question(), Question, 5.0)
