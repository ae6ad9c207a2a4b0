"""Protobuf's encoding of integers, which rows and responses share. The protobuf library has no
public function for this.
"""

from librt.strings import BytesWriter


def append_varint(out: BytesWriter, value: int) -> None:
    """Encode an int64 or a uint64."""
    if value < 0:
        value &= (1 << 64) - 1
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)


def append_field(out: BytesWriter, tag: int, value: int) -> None:
    """Encode a one-byte tag, and an integer or a size."""
    out.append(tag)
    append_varint(out, value)


def append_number(out: BytesWriter, tag: int, value: int) -> None:
    """Like `append_field`, but leave out a zero, which is the default."""
    if value:
        append_field(out, tag, value)


def write_varint(value: int) -> bytes:
    out = BytesWriter()
    append_varint(out, value)
    return out.getvalue()
