"""A watch that survives its connection. If the connection breaks, the watch continues at the next
endpoint from the next revision.

Each stream has one watch, and sends all its requests when it opens, because the gateway reads no
request after it has begun to answer. This is the limit of a plain POST, which needs only
`http.client`. A WebSocket could have several watches, but each watch would still have to continue
separately.

A progress request asks up to which revision all events were sent. It needs a new stream, with this
request after the watch. The answer covers everything that was shown before. A member reports no
progress below a watch's start revision, so that stream starts one revision early, and the events of
that revision are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from esker.ctl.client import Client, OpenCall, lasting

COMPACTED = "etcdserver: mvcc: required revision has been compacted"
NO_LEADER = "etcdserver: no leader"


class Canceled(Exception):
    """Raised when a member has ended the watch. `response` is the last message of the watch."""

    def __init__(self, reason: str, response: Mapping[str, Any]) -> None:
        super().__init__(reason)
        self.response = response


class Watching:
    """One watch. `next_revision` is the first revision that was not delivered; 0 until it is known.

    Iterating yields responses with events, in the order of revisions and without gaps or
    repetitions. It also yields progress responses, which have no events. Raises Canceled, and the
    errors of `lasting`.
    """

    def __init__(
        self, client: Client, request: Mapping[str, Any], first_seconds: float | None
    ) -> None:
        self.next_revision = int(request.get("start_revision", 0))
        self._client = client
        self._request = request
        self._first_seconds = first_seconds
        self._stream: OpenCall | None = None
        self._asked = False
        self._compacted = 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for response in lasting(
            self._client,
            "watch",
            self._requests,
            first_seconds=self._first_seconds,
            opened=self._opened,
        ):
            if response.get("canceled"):
                self._end(response)
            elif response.get("created"):
                self._created(response)
            elif not response.get("events"):
                yield self._noted(response)
            elif events := list(filter(self._is_new, response["events"])):
                yield self._noted({**response, "events": events})

    def _is_new(self, event: Mapping[str, Any]) -> bool:
        return int(event["kv"]["mod_revision"]) >= self.next_revision

    def ask_progress(self) -> None:
        """Ask for a progress response. Any thread may call this."""
        self._asked = True
        self._cut()

    def _cut(self) -> None:
        if self._stream is not None:
            self._stream.cut()

    def _opened(self, stream: OpenCall) -> None:
        self._stream = stream

    def _requests(self) -> list[Mapping[str, Any]]:
        start, asked = self.next_revision, self._asked
        if asked and start > max(1, self._compacted):
            start -= 1
        create = {**self._request, "start_revision": start}
        return [{"create_request": create}, *([{"progress_request": {}}] if asked else [])]

    def _created(self, response: Mapping[str, Any]) -> None:
        self.next_revision = self.next_revision or int(response["header"]["revision"]) + 1

    def _noted(self, response: dict[str, Any]) -> dict[str, Any]:
        events = response.get("events", [])
        if events:
            self.next_revision = int(events[-1]["kv"]["mod_revision"]) + 1
        elif int(response.get("watch_id", 0)) == -1:
            # Do not change `next_revision`, because etcd 3.4 answers before the watch has sent all
            # earlier events.
            self._asked = False
        else:
            seen = int(response["header"]["revision"])
            self.next_revision = max(self.next_revision, seen + 1)
        return response

    def _end(self, response: Mapping[str, Any]) -> None:
        """Handle the end of a watch. Raise Canceled, unless a new stream may succeed."""
        reason = response.get("cancel_reason", "")
        self._compacted = int(response.get("compact_revision", 0))
        if self._compacted > self.next_revision:
            raise Canceled(COMPACTED, response)
        if not (self._compacted or NO_LEADER in reason or self._client.forgets(reason)):
            raise Canceled(reason or "the member gave no reason", response)
        self._cut()
