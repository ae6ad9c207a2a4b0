"""The limit on the length of a frame."""

from __future__ import annotations

import struct

import pytest

from esker.raft.net.framing import (
    FrameError,
    FrameParser,
    FrameType,
    pack_frame,
    unpack_head,
)


@pytest.mark.parametrize("length", [0, 101, 0xFFFFFFFF])
def test_bad_length_is_rejected_before_its_body_comes(length: int) -> None:
    head = struct.pack(">IB", length, FrameType.MESSAGE)
    with pytest.raises(FrameError):
        list(FrameParser(100).feed(head))
    with pytest.raises(FrameError):
        unpack_head(head, 100)


def test_longest_permitted_frame() -> None:
    frame = pack_frame(FrameType.MESSAGE, bytes(99))
    assert list(FrameParser(100).feed(frame)) == [(FrameType.MESSAGE, bytes(99))]
