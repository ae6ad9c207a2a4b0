"""Closes the connection of a client that floods it with frames that carry no request.

Only frames that gRPC clients rarely or never send are limited. RST_STREAM and WINDOW_UPDATE are
not: ordinary clients send thousands in a burst, and neither costs more than the RPC it belongs to.
"""

from __future__ import annotations

from typing import Final

from esker.protocol.http2.frames import ConnectionFailed, ErrorCode

FRAMES_MAX: Final = 1000
"""CONTINUATION, PRIORITY, empty and unknown frames per second. Sending data resets the count."""
PINGS_MAX: Final = 100
"""Pings per second. Sending data resets the count."""
SETTINGS_MAX: Final = 100
"""SETTINGS frames per second. Clients use them to tune their windows."""


class Guard:
    """The frame counters of one connection. The `count_` methods raise ConnectionFailed."""

    __slots__ = ("_frames", "_pings", "_second_over", "_settings")

    def __init__(self) -> None:
        self._frames = self._pings = self._settings = 0
        self._second_over = False

    def count_frame(self) -> None:
        self._frames += 1
        if self._frames > FRAMES_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without data")

    def count_ping(self) -> None:
        self._pings += 1
        if self._pings > PINGS_MAX:
            # Go clients recognize this string and ping less often.
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def count_settings(self) -> None:
        self._settings += 1
        if self._settings > SETTINGS_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many changes of settings")

    def data_sent(self) -> None:
        """Allow more pings: clients ping after receiving data, to estimate the bandwidth."""
        self._frames = self._pings = 0

    def tick(self) -> None:
        """Call this once a second."""
        self._second_over = True

    def data_received(self) -> None:
        """Start a new second if one is due. Frames count toward the second in which they were read,
        or a flood would go unnoticed on a member that is too busy to parse it within a second.
        """
        if self._second_over:
            self._second_over = False
            self._frames = self._pings = self._settings = 0
