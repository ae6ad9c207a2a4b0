"""A watch resumes after a disconnect without losing or duplicating events."""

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
    """Plays one list of messages per opened stream, raising any exception in the list."""

    def __init__(self, *streams: Sequence[Message | Exception]) -> None:
        self.settings = SimpleNamespace(endpoints=("one", "two"))
        self.streams = list(streams)
        self.calls: list[tuple[str, list[Message]]] = []
        self.forgotten: list[str] = []

    def open(
        self, path: str, bodies: Sequence[Message], endpoint: str, first_timeout: float | None
    ) -> Any:
        self.calls.append((endpoint, list(bodies)))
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
        return [bodies[0]["create_request"]["start_revision"] for _, bodies in self.calls]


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

    def abort(self) -> None:
        self.ended = True


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "RETRY_SECONDS", (0.0, 0.0))


def watching(scripted: ScriptedClient, **request: Any) -> ResumableWatch:
    return ResumableWatch(scripted, {"key": "YQ==", **request}, None)  # type: ignore[arg-type]


def taken(watch: ResumableWatch, number: int) -> list[int]:
    """The revisions of the next `number` responses."""
    responses = iter(watch)
    return [int(next(responses)["header"]["revision"]) for _ in range(number)]


def test_a_broken_watch_resumes_on_the_next_endpoint() -> None:
    scripted = ScriptedClient(
        [created(4), event(5), event(7), BROKEN], [created(9), event(8)], [created(9), event(10)]
    )
    assert taken(watching(scripted), 4) == [5, 7, 8, 10]
    assert scripted.starts() == [0, 8, 9]
    assert [endpoint for endpoint, _ in scripted.calls] == ["one", "two", "one"]


def test_a_watch_without_events_resumes_from_its_creation() -> None:
    scripted = ScriptedClient([created(4), BROKEN], [BROKEN], [created(9), event(5)])
    assert taken(watching(scripted), 1) == [5]
    assert scripted.starts() == [0, 5, 5]


def test_an_explicit_start_revision_is_kept() -> None:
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
    responses = iter(watch)
    next(responses)
    watch.request_progress()
    revisions = [int(next(responses)["header"]["revision"]) for _ in range(3)]
    assert revisions == [6, 9, 10]
    assert [len(bodies) for _, bodies in scripted.calls] == [1, 2, 1]
    assert scripted.calls[1][1][1] == {"progress_request": {}}
    assert scripted.starts() == [0, 5, 7]


def test_a_compaction_ends_the_watch() -> None:
    scripted = ScriptedClient([created(9), canceled(compact_revision="8")])
    with pytest.raises(Canceled, match=COMPACTED) as ended:
        taken(watching(scripted, start_revision=2), 1)
    assert ended.value.response["compact_revision"] == "8"


def test_a_rejected_watch_raises_the_members_reason() -> None:
    scripted = ScriptedClient([canceled(created=True, cancel_reason="permission denied")])
    with pytest.raises(Canceled, match="permission denied"):
        taken(watching(scripted), 1)


@pytest.mark.parametrize("reason", ["etcdserver: no leader", "etcdserver: invalid auth token"])
def test_a_watch_resumes_after_no_leader_or_a_stale_token(reason: str) -> None:
    scripted = ScriptedClient(
        [created(4), event(5), canceled(cancel_reason=reason)], [created(6), event(6)]
    )
    assert taken(watching(scripted), 2) == [5, 6]
    assert scripted.starts() == [0, 6]


def test_a_watch_without_a_reachable_endpoint_fails_immediately() -> None:
    scripted = ScriptedClient([BROKEN], [BROKEN])
    with pytest.raises(Unreachable):
        taken(watching(scripted), 1)
    assert len(scripted.calls) == 2


@pytest.mark.parametrize("text", ["etcdserver: no leader", "etcdserver: leader changed"])
def test_a_retried_stream_waits_for_a_leader(text: str) -> None:
    """Election errors have no usable code, so they are matched by message."""
    scripted = ScriptedClient([{"kv": 1}, CallError(text)], [CallError(text)], [{"kv": 2}])
    responses = stream_with_retry(scripted, "election/observe", lambda: [{}])  # type: ignore[arg-type]
    assert [next(responses), next(responses)] == [{"kv": 1}, {"kv": 2}]
    assert [endpoint for endpoint, _ in scripted.calls] == ["one", "two", "one"]


@pytest.mark.parametrize("first", [[CallError("etcdserver: no leader")], []])
def test_a_retried_stream_survives_the_death_of_its_member(
    first: Sequence[Message | Exception],
) -> None:
    """A member has just died, so the others have no leader or do not respond."""
    scripted = ScriptedClient(first, [BROKEN], [BROKEN], [{"kv": 1}])
    responses = stream_with_retry(scripted, "election/observe", lambda: [{}])  # type: ignore[arg-type]
    assert next(responses) == {"kv": 1}


def test_a_permanent_error_ends_a_retried_stream() -> None:
    scripted = ScriptedClient([CallError("no leader", 14)], [CallError("permission denied", 7)])
    with pytest.raises(CallError, match="permission denied"):
        list(stream_with_retry(scripted, "election/observe", lambda: [{}]))  # type: ignore[arg-type]
    assert len(scripted.calls) == 2
