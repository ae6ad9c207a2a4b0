"""Planted bugs in the gRPC server. See `planted_bugs.py` for the format."""

from __future__ import annotations

from tests.simulation.planted_bugs import Bug, bug

_GRPC = (
    bug(
        "grpc-window-ignored",
        "a member sends more data than the client allows",
        (
            "protocol.http2.sender:Sender.send",
            "size <= FRAME_BYTES and size <= stream.send_window and size <= self._window",
            "size <= FRAME_BYTES",
        ),
    ),
    bug(
        "grpc-end-overtakes",
        "the trailers are sent before data that is waiting for flow control",
        (
            "protocol.http2.sender:Sender.send",
            "if stream.backlog is not None:",
            "if stream.backlog is not None and not trailers:",
        ),
    ),
)

BUGS: dict[str, Bug] = {each.name: each._replace(needs="grpc") for each in _GRPC}
