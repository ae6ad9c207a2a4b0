"""Guard: ends the connection of a client that sends very many frames without any use.

Each frame is cheap, but a client can send a million of them per second. Only frames that gRPC
clients send rarely or never are limited. RST_STREAM and WINDOW_UPDATE are not: ordinary clients
send thousands in a burst, and neither costs more than the call that it belongs to.
"""

from __future__ import annotations

from esker.node.server.grpc.http2.frames import ConnectionFailed, ErrorCode

FRAMES_MAX = 1000
"""The greatest number of CONTINUATION, empty and unknown frames in a second. The
count begins again whenever the server sends data.
"""
PINGS_MAX = 100
"""The greatest number of pings in a second. The count begins again when the server sends data."""
SETTINGS_MAX = 100
"""The greatest number of SETTINGS frames in a second. Clients use them to tune their windows."""


class Guard:
    """Counts the useless frames of one connection. Each method raises ConnectionFailed if there
    are too many.
    """

    __slots__ = ("_frames", "_pings", "_settings")

    def __init__(self) -> None:
        self._frames = self._pings = self._settings = 0

    def count_frame(self) -> None:
        self._frames += 1
        if self._frames > FRAMES_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without data")

    def count_ping(self) -> None:
        self._pings += 1
        if self._pings > PINGS_MAX:
            # Go clients know this text. They then send pings less often.
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def count_settings(self) -> None:
        self._settings += 1
        if self._settings > SETTINGS_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many changes of settings")

    def data_sent(self) -> None:
        """Allow new pings, because clients answer data with them."""
        self._frames = self._pings = 0

    def renew(self) -> None:
        """Allow new frames of each kind. Call this about once a second."""
        self._frames = self._pings = self._settings = 0
