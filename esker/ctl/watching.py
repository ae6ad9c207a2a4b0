"""A watch that survives disconnects by resuming from the next revision on the next endpoint.

Each stream carries one watch, because each watch has to resume separately, and sends all its
requests up front.

A progress request therefore needs a new stream, where it follows the create request. Its response
covers everything delivered so far. A member reports no progress below a watch's start revision, so
that stream starts one revision early and skips the events of that revision.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from esker.ctl.client import Client, stream_with_retry

if TYPE_CHECKING:
    from esker.ctl.transport import OpenCall

COMPACTED = "etcdserver: mvcc: required revision has been compacted"
NO_LEADER = "etcdserver: no leader"


class Canceled(Exception):
    """A member canceled the watch. `response` is its last message."""

    def __init__(self, reason: str, response: Mapping[str, Any]) -> None:
        super().__init__(reason)
        self.response = response


class ResumableWatch:
    """One watch. `next_revision` is the first undelivered revision, or 0 until it is known.

    Iterating yields event responses in revision order, without gaps or duplicates, and progress
    responses, which have no events. Raises Canceled and the errors of `stream_with_retry`.
    """

    def __init__(
        self, client: Client, request: Mapping[str, Any], first_timeout: float | None
    ) -> None:
        self.next_revision = int(request.get("start_revision", 0))
        self._client = client
        self._request = request
        self._first_timeout = first_timeout
        self._stream: OpenCall | None = None
        self._progress_requested = False
        self._compacted = 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for response in stream_with_retry(
            self._client,
            "watch",
            self._requests,
            first_timeout=self._first_timeout,
            opened=self._on_opened,
        ):
            if response.get("canceled"):
                self._on_canceled(response)
            elif response.get("created"):
                self._on_created(response)
            elif not response.get("events"):
                yield self._record_progress(response)
            elif events := list(filter(self._is_new, response["events"])):
                yield self._record_progress({**response, "events": events})

    def _is_new(self, event: Mapping[str, Any]) -> bool:
        return int(event["kv"]["mod_revision"]) >= self.next_revision

    def request_progress(self) -> None:
        """Request a progress response. Thread-safe."""
        self._progress_requested = True
        self._abort_stream()

    def _abort_stream(self) -> None:
        if self._stream is not None:
            self._stream.abort()

    def _on_opened(self, stream: OpenCall) -> None:
        self._stream = stream

    def _requests(self) -> list[Mapping[str, Any]]:
        start, wants_progress = self.next_revision, self._progress_requested
        if wants_progress and start > max(1, self._compacted):
            start -= 1
        create = {**self._request, "start_revision": start}
        return [{"create_request": create}, *([{"progress_request": {}}] if wants_progress else [])]

    def _on_created(self, response: Mapping[str, Any]) -> None:
        self.next_revision = self.next_revision or int(response["header"]["revision"]) + 1

    def _record_progress(self, response: dict[str, Any]) -> dict[str, Any]:
        events = response.get("events", [])
        if events:
            self.next_revision = int(events[-1]["kv"]["mod_revision"]) + 1
        elif int(response.get("watch_id", 0)) == -1:
            # Leave `next_revision` alone: etcd 3.4 responds before it has sent all earlier events.
            self._progress_requested = False
        else:
            seen = int(response["header"]["revision"])
            self.next_revision = max(self.next_revision, seen + 1)
        return response

    def _on_canceled(self, response: Mapping[str, Any]) -> None:
        """Raise Canceled, unless a new stream may succeed."""
        reason = response.get("cancel_reason", "")
        self._compacted = int(response.get("compact_revision", 0))
        if self._compacted > self.next_revision:
            raise Canceled(COMPACTED, response)
        if not (self._compacted or NO_LEADER in reason or self._client.invalidate_token(reason)):
            raise Canceled(reason or "the member gave no reason", response)
        self._abort_stream()
