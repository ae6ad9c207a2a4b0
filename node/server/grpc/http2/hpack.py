"""The decoder of HPACK, the compression of headers in HTTP/2 (RFC 7541).

A header block is a sequence of fields. A field refers to an entry of a table, or contains its name
and value itself. The table begins with 61 fixed entries. After them come the fields that earlier
blocks of the connection have added, with the newest first.

The server sends no compressed headers, so there is no encoder.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

TABLE_BYTES = 4096
"""The size of the table that a client may use until it has read the server's settings."""
_ENTRY_BYTES = 32
"""The size of an entry of the table without its name and value (RFC 7541, section 4.1)."""

_STATIC = """\
:authority||:method|GET|:method|POST|:path|/|:path|/index.html|:scheme|http|:scheme|https\
|:status|200|:status|204|:status|206|:status|304|:status|400|:status|404|:status|500\
|accept-charset||accept-encoding|gzip, deflate|accept-language||accept-ranges||accept|\
|access-control-allow-origin||age||allow||authorization||cache-control||content-disposition|\
|content-encoding||content-language||content-length||content-location||content-range|\
|content-type||cookie||date||etag||expect||expires||from||host||if-match||if-modified-since|\
|if-none-match||if-range||if-unmodified-since||last-modified||link||location||max-forwards|\
|proxy-authenticate||proxy-authorization||range||referer||refresh||retry-after||server|\
|set-cookie||strict-transport-security||transfer-encoding||user-agent||vary||via|\
|www-authenticate|"""
_TEXTS = _STATIC.encode("ascii").split(b"|")
STATIC_TABLE = list(zip(_TEXTS[::2], _TEXTS[1::2], strict=True))
"""The fixed entries (RFC 7541, appendix A); the first has the index 1."""

_CODE_LENGTHS = bytes.fromhex(
    "0d171c1c1c1c1c1c1c181e1c1c1e1c1c1c1c1c1c1c1c1e1c1c1c1c1c1c1c1c1c060a0a0c0d06080b0a0a080b080606"
    "060505050606060606060607080f060c0a0d06070707070707070707070707070707070707070707070807080d130d"
    "0e060f05060506050606060507070606060506070605050607070707070f0b0e0d1c14161414161616171617171717"
    "1718171818161718171717171516171617171816151416161717151716161815161717151516151716171714161616"
    "171616171a1a1413161716191a1a1a1b1b1a181913151a1b1b1a1b1815151a1a1c1b1b1b1418141516151517161619"
    "1918181a171a1b1a1a1b1b1b1b1b1c1b1b1b1b1b1a1e"
)
"""The lengths in bits of the Huffman codes for the bytes 0 to 255 and the end (RFC 7541, appendix
B). The codes follow from them: ordered by length and byte, each code is the previous one plus one.
"""
_END = 256
"""The symbol that ends a text. It must not occur in a header."""
LIST_BYTES_MAX = 64 << 10
"""The size of all headers of a request, as HTTP/2 measures it. gRPC clients send less than 1 KiB
besides their token.
"""


class HpackError(Exception):
    """Raised when a block is invalid. The connection must end, because the contents of its table
    are unknown now.
    """


class ListTooLong(HpackError):
    """Raised when the headers of a request are larger than `LIST_BYTES_MAX`."""


class HeaderField(NamedTuple):
    """A header field. `start` and `end` are its position in the block."""

    name: bytes
    value: bytes
    start: int
    end: int


def _codes() -> dict[int, int]:
    """Return the symbol for each Huffman code. A one is put in front of the bits of each code,
    because codes can begin with zeros.
    """
    codes = {}
    code = 0
    for bits in range(1, max(_CODE_LENGTHS) + 1):
        code <<= 1
        for symbol, length in enumerate(_CODE_LENGTHS):
            if length == bits:
                codes[1 << bits | code] = symbol
                code += 1
    return codes


_CODES = _codes()


@cache
def _decode_byte(rest: int, byte: int) -> tuple[int, bytes]:
    """Decode the next 8 bits of a text. `rest` holds the bits before them that are not decoded
    yet, with a one in front. Return the new rest, and the decoded symbols.

    There are about 65,000 combinations. So a text costs one look-up for each of its bytes.
    """
    text = bytearray()
    for shift in range(7, -1, -1):
        rest = rest << 1 | byte >> shift & 1
        symbol = _CODES.get(rest)
        if symbol is not None:
            if symbol == _END:
                raise HpackError("the end symbol inside a text")
            text.append(symbol)
            rest = 1
    return rest, bytes(text)


def decode_huffman(data: bytes) -> bytes:
    """Decode a text in the Huffman code. The unused bits of the last byte must be ones."""
    rest, parts = 1, []
    for byte in data:
        rest, part = _decode_byte(rest, byte)
        parts.append(part)
    if rest > 255 or rest & rest + 1:
        raise HpackError("a text is not filled up with ones")
    return b"".join(parts)


class HpackDecoder:
    """Decodes the header blocks of one connection, which must come in the order in which they were
    sent.

    - `_added`: the entries that the client has added to the table, with the newest last. `_bytes`
      is their size.
    - `size_max`: the size that the client has announced for the table. If it is 0, no block
      depends on earlier blocks.
    """

    __slots__ = ("_added", "_bytes", "size_max")

    def __init__(self) -> None:
        self.size_max = TABLE_BYTES
        self._added: list[tuple[bytes, bytes]] = []
        self._bytes = 0

    def decode(self, block: bytes) -> list[HeaderField]:
        """Return the fields of a block. Raise HpackError if the block is invalid, and ListTooLong
        if its fields are too large.
        """
        fields = []
        at, end, total = 0, len(block), 0
        try:
            while at < end:
                total += _ENTRY_BYTES
                if total > LIST_BYTES_MAX:
                    raise ListTooLong("too many headers")
                start, byte = at, block[at]
                if byte & 0b1110_0000 == 0b0010_0000:
                    size, at = _integer(block, at, 5)
                    self._resize(size)
                    continue
                if byte & 0b1000_0000:
                    index, at = _integer(block, at, 7)
                    name, value = self._entry(index)
                else:
                    adds = byte & 0b0100_0000
                    index, at = _integer(block, at, 6 if adds else 4)
                    if index:
                        name = self._entry(index)[0]
                    else:
                        name, at = read_text(block, at)
                    value, at = read_text(block, at)
                    if adds:
                        self._add(name, value)
                total += len(name) + len(value)
                fields.append(HeaderField(name, value, start, at))
        except IndexError:
            raise HpackError("the block ends inside a field") from None
        return fields

    def _entry(self, index: int) -> tuple[bytes, bytes]:
        if 0 < index <= len(STATIC_TABLE):
            return STATIC_TABLE[index - 1]
        if 0 < index <= len(STATIC_TABLE) + len(self._added):
            return self._added[len(STATIC_TABLE) - index]
        raise HpackError(f"the table has no entry {index}")

    def _add(self, name: bytes, value: bytes) -> None:
        self._added.append((name, value))
        self._bytes += len(name) + len(value) + _ENTRY_BYTES
        self._shrink()

    def _resize(self, size: int) -> None:
        if size > TABLE_BYTES:
            raise HpackError(f"a table of {size} bytes")
        self.size_max = size
        self._shrink()

    def _shrink(self) -> None:
        while self._bytes > self.size_max:
            name, value = self._added.pop(0)
            self._bytes -= len(name) + len(value) + _ENTRY_BYTES


def _integer(block: bytes, at: int, bits: int) -> tuple[int, int]:
    """Return the number that begins in the lowest `bits` of a byte, and the position after it."""
    most = (1 << bits) - 1
    value = block[at] & most
    at += 1
    if value < most:
        return value, at
    for shift in (0, 7, 14, 21):
        byte = block[at]
        at += 1
        value += (byte & 127) << shift
        if byte < 128:
            return value, at
    raise HpackError("a number is too large")


def read_text(block: bytes, at: int) -> tuple[bytes, int]:
    """Return a text that has its length in front, and the position after the text. Raise
    HpackError or IndexError if the text is invalid.
    """
    is_huffman = block[at] & 0b1000_0000
    size, at = _integer(block, at, 7)
    end = at + size
    if end > len(block):
        raise HpackError("a text is longer than its block")
    text = block[at:end]
    return (decode_huffman(text) if is_huffman else text), end
