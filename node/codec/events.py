"""Encodes the events of a notice: once for all streams, and in slices if there are many events.

A notice has the events that several watchers get (`mvcc.kv`). All events of one transaction are in
the same notice, and a single delete can concern a million keys. To encode them all at once would
stop the event loop for too long.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from esker.mvcc.kv import Event, Notice, WatchMessage

SLICE_EVENTS = 1000
"""The number of events that are encoded in one step, which takes about 2 ms."""
_SLICE_BYTES = 1 << 20
"""A step encodes fewer events if they are large: about this many bytes."""


def shared_framer(
    name: str, frame: Callable[[WatchMessage], bytes]
) -> Callable[[WatchMessage], bytes]:
    """Return a function like `frame` that does the work once for all streams.

    Most streams have one watcher, whose id is 0. So they all get the same message of a notice, and
    the first stream keeps it in `Notice.encoded` under `name`.
    """

    def framed(response: WatchMessage) -> bytes:
        notice = response.notice
        if notice is None or response.watch_id:
            return frame(response)
        message: bytes | None = notice.encoded.get(name)
        if message is None:
            message = notice.encoded[name] = frame(response)
        return message

    return framed


class EventEncoder:
    """Encodes events in one format. The result is kept in `Notice.encoded` under `name`.

    - `encode(events)`: returns the text of some events.
    - `separator`: the bytes between the texts of two groups of events.
    """

    def __init__(
        self, name: str, encode: Callable[[Sequence[Event]], bytes], separator: bytes = b""
    ) -> None:
        self._name = name
        self._parts = name + " parts"
        self._encode = encode
        self._separator = separator

    def encode_slice(self, notice: Notice) -> bool:
        """Encode the next slice of events. Return True when all events are encoded.

        All streams that get this notice continue the same work.
        """
        encoded, events = notice.encoded, notice.events
        if self._name in encoded:
            return True
        parts = encoded.setdefault(self._parts, [])
        count = _events_per_slice(notice)
        start = len(parts) * count
        if start < len(events):
            parts.append(self._encode(events[start : start + count]))
            return False
        encoded[self._name] = self._separator.join(parts)
        del encoded[self._parts]
        return True

    def encoded(self, notice: Notice) -> bytes:
        """Return the text of all events."""
        if self._name not in notice.encoded:
            if len(notice.events) <= SLICE_EVENTS:
                notice.encoded[self._name] = self._encode(notice.events)
            while not self.encode_slice(notice):
                pass
        text: bytes = notice.encoded[self._name]
        return text


def _events_per_slice(notice: Notice) -> int:
    fitting = len(notice.events) * _SLICE_BYTES // max(1, notice.size)
    return max(1, min(SLICE_EVENTS, fitting))
