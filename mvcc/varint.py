"""Protobuf's encoding of integers, which rows and responses share."""


def write_varint(value: int) -> bytes:
    """Encode an int64 or a uint64. The protobuf library has no public function for this."""
    if value < 0:
        value &= (1 << 64) - 1
    if value < 128:
        return value.to_bytes()
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
