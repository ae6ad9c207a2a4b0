"""A watch that continues after its connection broke. It loses no event and delivers none twice."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from esker.ctl import client as client_module
from esker.ctl.client import CallError, Unreachable, stream_with_retry
from esker.ctl.watching import COMPACTED, Canceled, ResumableWatch

Message = Mapping[str, Any]
BROKEN = Unreachable(["gone"])


def created(revision: int) -> Message:
    return {"header": {"revision": str(revision)}, "created": True}


def event(revision: int) -> Message:
    pair = {"key": "YQ==", "mod_revision": str(revision)}
    return {"header": {"revision": str(revision)}, "events": [{"kv": pair}]}


def progress(revision: int, watch_id: int = 0) -> Message:
    return {"header": {"revision": str(revision)}, "watch_id": str(watch_id)}


def canceled(**members: Any) -> Message:
    return {"header": {}, "canceled": True, **members}


class ScriptedClient:
    """Returns one list of messages for each opened stream, and raises an exception that it finds
    in the list.
    """

    def __init__(self, *streams: Sequence[Message | Exception]) -> None:
        self.settings = SimpleNamespace(endpoints=("one", "two"))
        self.streams = list(streams)
        self.asked: list[tuple[str, list[Message]]] = []
        self.forgotten: list[str] = []

    def open(
        self, path: str, bodies: Sequence[Message], endpoint: str, first_timeout: float | None
    ) -> Any:
        self.asked.append((endpoint, list(bodies)))
        messages = self.streams.pop(0)
        if messages and isinstance(messages[0], Exception):
            raise messages[0]
        return ScriptedStream(messages)

    def invalidate_token(self, message: str) -> bool:
        if "invalid auth token" not in message:
            return False
        self.forgotten.append(message)
        return True

    def starts(self) -> list[int]:
        return [bodies[0]["create_request"]["start_revision"] for _, bodies in self.asked]


class ScriptedStream:
    def __init__(self, messages: Sequence[Message | Exception]) -> None:
        self.messages = messages
        self.ended = False

    def __enter__(self) -> ScriptedStream:
        return self

    def __exit__(self, *_: object) -> None:
        self.ended = True

    def __iter__(self) -> Iterator[Message]:
        for message in self.messages:
            if self.ended:
                return
            if isinstance(message, Exception):
                raise message
            yield message

    def cut(self) -> None:
        self.ended = True


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "RETRY_SECONDS", (0.0, 0.0))


def watching(scripted: ScriptedClient, **request: Any) -> ResumableWatch:
    return ResumableWatch(scripted, {"key": "YQ==", **request}, None)  # type: ignore[arg-type]


def taken(watch: ResumableWatch, number: int) -> list[int]:
    """The revisions of the next `number` responses."""
    answers = iter(watch)
    return [int(next(answers)["header"]["revision"]) for _ in range(number)]


def test_a_broken_watch_continues_at_the_next_endpoint() -> None:
    scripted = ScriptedClient(
        [created(4), event(5), event(7), BROKEN], [created(9), event(8)], [created(9), event(10)]
    )
    assert taken(watching(scripted), 4) == [5, 7, 8, 10]
    assert scripted.starts() == [0, 8, 9]
    assert [endpoint for endpoint, _ in scripted.asked] == ["one", "two", "one"]


def test_a_watch_without_events_continues_from_its_creation() -> None:
    scripted = ScriptedClient([created(4), BROKEN], [BROKEN], [created(9), event(5)])
    assert taken(watching(scripted), 1) == [5]
    assert scripted.starts() == [0, 5, 5]


def test_a_given_start_is_kept() -> None:
    scripted = ScriptedClient([created(4), BROKEN], [created(9), event(3)])
    assert taken(watching(scripted, start_revision=3), 1) == [3]
    assert scripted.starts() == [3, 3]


def test_only_unrequested_progress_moves_the_start() -> None:
    scripted = ScriptedClient(
        [created(4), progress(20), progress(30, -1), BROKEN], [created(40), event(21)]
    )
    assert taken(watching(scripted), 3) == [20, 30, 21]
    assert scripted.starts() == [0, 21]


def test_a_progress_request_survives_the_compaction_of_the_last_delivered_revision() -> None:
    scripted = ScriptedClient(
        [created(9), canceled(compact_revision="6")], [created(9), event(6), progress(9, -1)]
    )
    watch = watching(scripted, start_revision=6)
    watch.request_progress()
    assert taken(watch, 2) == [6, 9]
    assert scripted.starts() == [5, 6]


def test_a_progress_request_follows_the_watch_on_a_new_stream() -> None:
    scripted = ScriptedClient(
        [created(4), event(5), event(6)],
        [created(9), event(5), event(6), progress(9, -1)],
        [event(10)],
    )
    watch = watching(scripted)
    answers = iter(watch)
    next(answers)
    watch.request_progress()
    revisions = [int(next(answers)["header"]["revision"]) for _ in range(3)]
    assert revisions == [6, 9, 10]
    assert [len(bodies) for _, bodies in scripted.asked] == [1, 2, 1]
    assert scripted.asked[1][1][1] == {"progress_request": {}}
    assert scripted.starts() == [0, 5, 7]


def test_a_compaction_ends_the_watch() -> None:
    scripted = ScriptedClient([created(9), canceled(compact_revision="8")])
    with pytest.raises(Canceled, match=COMPACTED) as ended:
        taken(watching(scripted, start_revision=2), 1)
    assert ended.value.response["compact_revision"] == "8"


def test_a_refused_watch_raises_the_members_reason() -> None:
    scripted = ScriptedClient([canceled(created=True, cancel_reason="permission denied")])
    with pytest.raises(Canceled, match="permission denied"):
        taken(watching(scripted), 1)


@pytest.mark.parametrize("reason", ["etcdserver: no leader", "etcdserver: invalid auth token"])
def test_a_watch_continues_after_a_missing_leader_or_an_old_token(reason: str) -> None:
    scripted = ScriptedClient(
        [created(4), event(5), canceled(cancel_reason=reason)], [created(6), event(6)]
    )
    assert taken(watching(scripted), 2) == [5, 6]
    assert scripted.starts() == [0, 6]


def test_a_watch_without_any_endpoint_fails_at_once() -> None:
    scripted = ScriptedClient([BROKEN], [BROKEN])
    with pytest.raises(Unreachable):
        taken(watching(scripted), 1)
    assert len(scripted.asked) == 2


@pytest.mark.parametrize("text", ["etcdserver: no leader", "etcdserver: leader changed"])
def test_a_repeated_call_waits_for_a_leader(text: str) -> None:
    """The errors of elections have no usable code, so the text decides."""
    scripted = ScriptedClient(
        [{"kv": 1}, CallError(text, 500)], [CallError(text, 500)], [{"kv": 2}]
    )
    answers = stream_with_retry(scripted, "election/observe", lambda: [{}])  # type: ignore[arg-type]
    assert [next(answers), next(answers)] == [{"kv": 1}, {"kv": 2}]
    assert [endpoint for endpoint, _ in scripted.asked] == ["one", "two", "one"]


@pytest.mark.parametrize("first", [[CallError("etcdserver: no leader", 500)], []])
def test_a_repeated_call_survives_the_death_of_its_member(
    first: Sequence[Message | Exception],
) -> None:
    """The other members have no leader or do not answer, because one has just died."""
    scripted = ScriptedClient(first, [BROKEN], [BROKEN], [{"kv": 1}])
    answers = stream_with_retry(scripted, "election/observe", lambda: [{}])  # type: ignore[arg-type]
    assert next(answers) == {"kv": 1}


def test_an_error_of_a_member_ends_a_repeated_call() -> None:
    scripted = ScriptedClient(
        [CallError("no leader", 503, 14)], [CallError("permission denied", 403, 7)]
    )
    with pytest.raises(CallError, match="permission denied"):
        list(stream_with_retry(scripted, "election/observe", lambda: [{}]))  # type: ignore[arg-type]
    assert len(scripted.asked) == 2
