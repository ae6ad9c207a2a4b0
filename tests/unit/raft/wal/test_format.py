"""Records, their chain, and the difference between damage and a torn tail."""

from __future__ import annotations

import pytest

from esker.raft.wal.format import (
    DURABLE,
    SECTOR_BYTES,
    Damage,
    RecordKind,
    add_record,
    crc_body,
    read_head,
    record_bytes,
    scan,
)

SIZE = 4096


def segment(*data: bytes, flags: tuple[int, ...] = (), seed: int = 7) -> bytes:
    """A preallocated file with one ENTRIES record for each item of `data`."""
    parts: list[bytes] = []
    offset, crc = 0, seed
    for number, body in enumerate(data):
        flag = flags[number] if number < len(flags) else 0
        crc = add_record(parts, RecordKind.ENTRIES, body, crc=crc, offset=offset, flags=flag)
        offset += record_bytes(len(body))
    return b"".join(parts).ljust(SIZE, b"\0")


def put(data: bytes, at: int, new: bytes) -> bytes:
    return data[:at] + new + data[at + len(new) :]


def read(data: bytes, seed: int = 7) -> list[bytes]:
    return [bytes(record.data) for record in scan(data, seed)]


def damage_of(data: bytes) -> Damage:
    with pytest.raises(Damage) as caught:
        read(data)
    return caught.value


@pytest.mark.parametrize("short", [0, 1, 8, 15, 16, 17])
@pytest.mark.parametrize("blocks", [0, 1, 3])
def test_the_end_is_found_before_any_number_of_zeros(blocks: int, short: int) -> None:
    parts: list[bytes] = []
    add_record(parts, RecordKind.ENTRIES, b"abc", crc=7, offset=0)
    record = b"".join(parts)
    size = max(len(record), (blocks << 16) + len(record) - short)
    assert read(record.ljust(size, b"\0")) == [b"abc"]
    stray = record.ljust(size, b"\0") + b"x"
    assert size == len(record) or damage_of(stray).offset == len(record)


def test_a_frame_is_good_at_its_own_place_only() -> None:
    # A client may store a WAL as a value. Its frames must not count.
    data = segment(b"x" * 100, b"y")
    moved = put(data, 8, data[: record_bytes(100)])
    assert damage_of(put(moved, 0, bytes(8))).torn is False


def test_lost_frames_before_a_durable_record_are_damage() -> None:
    bodies = [bytes([65 + number]) * 400 for number in range(6)]
    data = segment(*bodies, flags=(DURABLE,) * 6)
    damage = damage_of(put(data, SECTOR_BYTES, bytes(SECTOR_BYTES)))
    assert not damage.torn
    assert damage.offset == record_bytes(400)


def test_zeros_inside_a_sector_are_damage() -> None:
    data = segment(b"a" * 50, b"b" * 50, b"c" * 50)
    damage = damage_of(put(data, record_bytes(50), bytes(8)))
    assert not damage.torn
    assert "zeros" in damage.why


def test_the_seed_of_a_segment() -> None:
    parts: list[bytes] = []
    add_record(parts, RecordKind.CRC, crc_body(0xDEADBEEF), crc=0xDEADBEEF, offset=0)
    assert read_head(b"".join(parts)) == (1, 0xDEADBEEF)
    for other in (b"", bytes(100), segment(b"something else altogether")):
        with pytest.raises(Damage):
            read_head(other)
    with pytest.raises(Damage):  # One flipped bit must not pass for a newer version.
        read_head(b"".join(parts).replace(b"ESKERW01", b"ESKERW03"))
