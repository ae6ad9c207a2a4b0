"""Protobuf's wire format, for the few places where the protobuf library does not fit.

The library has no public function that encodes a single field, and no limit on the work that a
message causes.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

VARINT: Final = 0
LENGTH_DELIMITED: Final = 2
_FIXED_SIZES: Final = {1: 8, 5: 4}
_NUMBER_MAX: Final = (1 << 29) - 1


class WireError(Exception):
    """The data is not protobuf."""


class FieldReader:
    """Has read `data` up to `at`. After `next_field`:

    - `number` and `wire_type` are those of the field.
    - `value` is the value of a varint, and the size of anything else.
    - The field's contents, if any, are still to be read. They go from `at` to `stop`.
    """

    __slots__ = ("at", "data", "number", "stop", "value", "wire_type")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = self.stop = self.number = self.value = self.wire_type = 0

    def next_field(self, end: int) -> None:
        """Read the start of a field, which must lie before `end`."""
        tag = self.varint(end, 32)
        self.number, self.wire_type = tag >> 3, tag & 7
        if self.wire_type == LENGTH_DELIMITED:
            self.value = self.varint(end, 32)
        elif self.wire_type == VARINT:
            self.value = self.varint(end, 64)
        elif self.wire_type in _FIXED_SIZES:
            self.value = _FIXED_SIZES[self.wire_type]
        else:
            raise WireError
        self.stop = self.at if self.wire_type == VARINT else self.at + self.value
        if self.stop > end or not 0 < self.number <= _NUMBER_MAX:
            raise WireError

    def contents(self) -> bytes:
        start, self.at = self.at, self.stop
        return self.data[start : self.stop]

    def varint(self, end: int, bits: int) -> int:
        """Read a varint that has no more bytes than a number of this width needs."""
        at = self.at
        value = shift = 0
        while at < end and shift < bits:
            byte: int = self.data[at]
            at += 1
            if byte < 128:
                self.at = at
                return value | byte << shift
            value |= (byte & 127) << shift
            shift += 7
        raise WireError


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
