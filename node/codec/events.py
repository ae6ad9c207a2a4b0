"""Encodes watch events once for all streams, and in slices if there are many.

All events of a transaction share one notice (`mvcc.kv`), and a single delete can cover a million
keys. Encoding them in one go would block the event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from esker.mvcc.kv import Notice, WatchMessage
from esker.mvcc.pairs import StoredEvent

SLICE_EVENTS: Final = 1000
"""The number of events per slice. Encoding them takes a few milliseconds."""
_SLICE_BYTES: Final = 1 << 20
"""The approximate maximum size of a slice, for large events."""


def shared_framer(
    name: str, frame: Callable[[WatchMessage], bytes]
) -> Callable[[WatchMessage], bytes]:
    """Wrap `frame` so that streams share its result, cached in `Notice.encoded` under `name`.

    Most streams have a single watcher with ID 0, so they all send the same bytes for a notice.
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
    """Encodes a notice's events in one format, cached in `Notice.encoded` under `name`.

    `encode` encodes one slice of events, and `separator` joins the slices.
    """

    def __init__(
        self, name: str, encode: Callable[[list[StoredEvent]], bytes], separator: bytes = b""
    ) -> None:
        self._name = name
        self._parts = name + " parts"
        self._encode = encode
        self._separator = separator

    def encode_slice(self, notice: Notice) -> bool:
        """Encode the next slice, and return True once all are done. Streams share the progress."""
        encoded, events = notice.encoded, notice.events
        if self._name in encoded:
            return True
        parts = encoded.setdefault(self._parts, [])
        count = _events_per_slice(notice)
        start = len(parts) * count
        if start < len(events):
            parts.append(self._encode(events[start : start + count]))
            return False
        return True

    def chunks(self, notice: Notice) -> list[bytes]:
        """Return all events as slices that still need their separators."""
        while not self.encode_slice(notice):
            pass
        encoded = notice.encoded
        return [encoded[self._name]] if self._name in encoded else encoded[self._parts]

    def encoded(self, notice: Notice) -> bytes:
        """Return the encoded events, finishing any remaining slices first."""
        if self._name not in notice.encoded:
            if len(notice.events) <= SLICE_EVENTS and self._parts not in notice.encoded:
                notice.encoded[self._name] = self._encode(notice.events)
            else:
                notice.encoded[self._name] = self._separator.join(self.chunks(notice))
                del notice.encoded[self._parts]
        data: bytes = notice.encoded[self._name]
        return data


def _events_per_slice(notice: Notice) -> int:
    fitting = len(notice.events) * _SLICE_BYTES // max(1, notice.size)
    return max(1, min(SLICE_EVENTS, fitting))
