"""Reads an LMDB file without LMDB, checking every page on the way.

LMDB trusts its memory-mapped file, so a damaged page can kill the process with SIGSEGV, SIGBUS or
SIGABRT. This reader raises CorruptionError instead. It knows the part of LMDB 0.9's 64-bit,
little-endian format that esker uses:

    pages 0, 1    meta pages. The one with the higher transaction ID has the roots of two B+trees:
                  the free list, and the directory, whose rows are the roots of the tables.
    branch, leaf  header | offsets of the nodes | unused | nodes
    node          value size or child page 6 bytes (the last 2 are flags in a leaf) | key size 2 |
                  key | value, or the number of its first overflow page
    overflow      header | a value, continued on the following pages

Nothing may write to the file meanwhile, unless the reader is given the `head` of a `view.Copy`.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple

from librt.strings import read_i64_le, read_u16_le, read_u32_le

from esker.mvcc.errors import CorruptionError
from esker.mvcc.overlay import Row

_MAGIC, _VERSION = 0xBEEFC0DE, 1
_BRANCH: Final = 1
_LEAF: Final = 2
_OVERFLOW: Final = 4
_META, _BIG_VALUE, _TABLE = 8, 1, 2
_INTEGER_KEYS, _SINGLE_FILE = 0x8, 0x4000
_NO_PAGE: Final = (1 << 64) - 1
_META_PAGES: Final = 2
_DEPTH_MAX: Final = 32
_UNWRITTEN_BYTES_MAX: Final = 1 << 30
_PAGE_SIZES: Final = [1 << bits for bits in range(9, 17)]

_HEADER_BYTES: Final = 16
_NODE_BYTES: Final = 8
_OVERFLOW_HEADER: Final = struct.Struct("=Q2xHI")
_TREE: Final = struct.Struct("=IHHQQQQQ")
_META_PAGE: Final = struct.Struct("=Q2xH4xII16x48s48sQQ")
_NUMBER: Final = struct.Struct("=Q")

_READ_BYTES: Final = 64 << 10
"""Each read releases the GIL. With one read per page, a busy event loop would starve this thread;
with much larger ones, this thread would delay the loop.
"""
_UNREADABLE = (errno.EIO, errno.EBADMSG)
"""How a disk reports a bad sector, and a file system a failed checksum."""


class _Tree(NamedTuple):
    """LMDB's record of one B+tree. `page_bytes` is set only in the free list's."""

    page_bytes: int
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    rows: int
    root: int


class _Meta(NamedTuple):
    transaction: int
    free_list: _Tree
    directory: _Tree
    pages: int


class PageFile:
    """The last commit in the open file `fd`, or the one whose meta pages are `head`. Everything
    raises CorruptionError or OSError.

    - `tables`: each table's tree, by name.
    - `size`: the bytes of all pages, used or free.
    - `_used`: one byte per page, set once something has referred to the page.
    """

    def __init__(self, fd: int, head: bytes = b"") -> None:
        self._fd = fd
        self._buffer, self._buffer_start = b"", 0
        self._meta = meta = _newest_meta(fd, head)
        self._page_bytes = meta.free_list.page_bytes
        self.size = size = meta.pages * self._page_bytes
        # LMDB never writes a page that one transaction both allocates and frees, so an intact file
        # may lack some free pages at its end.
        if size > os.fstat(fd).st_size + _UNWRITTEN_BYTES_MAX:
            raise _truncated(fd, size)
        self._used = bytearray(b"\1" * _META_PAGES).ljust(meta.pages, b"\0")
        self.tables: dict[str, _Tree] = {}
        for name, record in self._rows(meta.directory, _TABLE):
            if len(record) != _TREE.size or not name.isascii():
                raise CorruptionError(f"the directory has an invalid entry for {name[:32]!r}")
            self.tables[name.decode()] = _Tree(*_TREE.unpack(record))

    def rows(self, table: str) -> Iterator[Row]:
        """Yield a table's rows as they are stored, in key order."""
        return self._rows(self.tables[table], 0)

    def batches(self, table: str) -> Iterator[list[Row]]:
        """Like `rows`, but in lists that end with a page, or after about _READ_BYTES."""
        return self._batches(self.tables[table], 0, 0)

    def sizes(self, table: str) -> Iterator[tuple[int, int]]:
        """Yield the sizes of each row's key and value, in place of reading the table. Only the
        pages are checked.
        """
        tree = self.tables[table]
        pending = [] if tree.root == _NO_PAGE else [(tree.root, tree.depth - 1)]
        while pending:
            number, height = pending.pop()
            page, offsets = self._page(number, _BRANCH if height > 0 else _LEAF)
            if height > 0:
                pending += [(child, height - 1) for child, _ in reversed(_children(page, offsets))]
                continue
            for offset in offsets:
                size, _, key_size = _node(page, offset)
                yield key_size, size

    def check_free_list(self) -> None:
        """Check that every page is either used or free, once. Read each table once before this.

        LMDB would overwrite a used page that is listed as free.
        """
        for page in self._free_pages():
            if page >= len(self._used) or self._used[page]:
                raise CorruptionError(f"the free list has page {page}, which is not free")
            self._used[page] = 1
        if (page := self._used.find(0)) >= 0:
            raise CorruptionError(f"page {page} is neither used nor free")

    def needed_bytes(self) -> int:
        """Return where the last page that is not free ends. Use instead of `check_free_list`."""
        free, pages = set(self._free_pages()), self._meta.pages
        while pages - 1 in free:
            pages -= 1
        return pages * self._page_bytes

    def _free_pages(self) -> Iterator[int]:
        for key, row in self._rows(self._meta.free_list, 0, _INTEGER_KEYS):
            count = int.from_bytes(row[:8], "little")
            if len(key) != 8 or int.from_bytes(key) > self._meta.transaction:
                raise CorruptionError("the free list has an entry for an unknown transaction")
            if len(row) < 8 * (count + 1):
                raise CorruptionError("the free list has an incomplete entry")
            yield from struct.unpack_from(f"={count}Q", row, 8)

    def _rows(self, tree: _Tree, node_flags: int, tree_flags: int = 0) -> Iterator[Row]:
        return chain.from_iterable(self._batches(tree, node_flags, tree_flags))

    def _batches(self, tree: _Tree, node_flags: int, tree_flags: int) -> Iterator[list[Row]]:
        """Yield a tree's rows. Integer keys are made big-endian, so that they compare as bytes."""
        if tree.flags != tree_flags or tree.depth > _DEPTH_MAX:
            raise CorruptionError(f"the tree at page {tree.root} has an invalid record")
        counts = [0] * (_OVERFLOW + 1)  # Pages, by kind.
        rows, last, floor = 0, b"", b""
        # A stack of (page, its height above the leaves, the lowest key that it may have).
        pending = [] if tree.root == _NO_PAGE else [(tree.root, tree.depth - 1, b"")]
        while pending:
            number, height, bound = pending.pop()
            kind = _BRANCH if height > 0 else _LEAF
            page, offsets = self._page(number, kind)
            counts[kind] += 1
            if bound:
                floor = bound[::-1] if tree_flags else bound
                if floor <= last:
                    raise CorruptionError(f"the keys before page {number} are out of order")
            if kind == _BRANCH:
                children = _children(page, offsets)
                pending += [(child, height - 1, key) for child, key in reversed(children)]
                continue
            rows += len(offsets)
            batch: list[Row] = []
            batch_bytes = 0
            for offset in offsets:
                size, flags, key_size = _node(page, offset)
                start = offset + 8 + key_size
                key = page[offset + 8 : start]
                if flags == node_flags and start + size <= len(page):
                    value = page[start : start + size]
                elif flags == _BIG_VALUE and start + 8 <= len(page):
                    value = self._big_value(_NUMBER.unpack_from(page, start)[0], size, counts)
                else:
                    raise CorruptionError(f"page {number} has an invalid row")
                if tree_flags:
                    key = key[::-1]
                if key <= last or key < floor:
                    raise CorruptionError(f"the keys in page {number} are out of order")
                last = key
                batch.append((key, value))
                batch_bytes += size
                if batch_bytes >= _READ_BYTES:
                    yield batch
                    batch, batch_bytes = [], 0
            yield batch
        found = (counts[_BRANCH], counts[_LEAF], counts[_OVERFLOW], rows)
        if found != tree[3:7] or bool(rows) != bool(tree.depth):
            raise CorruptionError(f"the tree at page {tree.root} does not match its record")

    def _page(self, number: int, kind: int) -> tuple[bytes, list[int]]:
        """Return a branch or leaf page, and the offsets of its nodes."""
        self._claim(number, 1)
        page = self._read(number * self._page_bytes, self._page_bytes)
        lower: int = read_u16_le(page, 12)
        upper: int = read_u16_le(page, 14)
        is_own = read_i64_le(page, 0) == number and read_u16_le(page, 10) == kind
        if is_own and _HEADER_BYTES < lower <= upper < len(page) and lower % 2 == 0:
            offsets: list[int] = []
            lowest, highest = len(page), 0
            for at in range(_HEADER_BYTES, lower, 2):
                offset: int = read_u16_le(page, at)
                offsets.append(offset)
                lowest, highest = min(lowest, offset), max(highest, offset)
            # LMDB puts the next node just below `upper`.
            if lowest == upper and highest + _NODE_BYTES <= len(page):
                return page, offsets
        raise CorruptionError(f"page {number} has an invalid header")

    def _big_value(self, number: int, size: int, counts: list[int]) -> bytes:
        self._claim(number, 1)
        offset = number * self._page_bytes
        own_number, flags, pages = _OVERFLOW_HEADER.unpack(self._read(offset, _HEADER_BYTES))
        fits = _HEADER_BYTES + size <= pages * self._page_bytes
        if (own_number, flags) != (number, _OVERFLOW) or not fits:
            raise CorruptionError(f"page {number} has an invalid header")
        self._claim(number + 1, pages - 1)
        counts[_OVERFLOW] += pages
        return self._read(offset + _HEADER_BYTES, size)

    def _claim(self, first: int, count: int) -> None:
        end = first + count
        if end > len(self._used):
            raise CorruptionError(f"page {end - 1} is beyond the end of the database")
        for number in range(first, end):
            if self._used[number]:
                raise CorruptionError(f"page {first} is used twice")
            self._used[number] = 1

    def _read(self, offset: int, size: int) -> bytes:
        if size > _READ_BYTES:
            return read_at(self._fd, offset, size, size)
        start = offset - self._buffer_start
        if start < 0 or start + size > len(self._buffer):
            self._buffer = read_at(self._fd, offset, size, _READ_BYTES)
            self._buffer_start, start = offset, 0
        return self._buffer[start : start + size]


def committed_bytes(fd: int) -> int:
    """Return a file's size according to its meta pages, less any free pages that it lacks at its
    end. Raises CorruptionError or OSError.
    """
    meta = _newest_meta(fd)
    size = meta.pages * meta.free_list.page_bytes
    if os.fstat(fd).st_size < size:
        with suppress(CorruptionError):  # It lacks more than free pages.
            return PageFile(fd).needed_bytes()
    return size


def _newest_meta(fd: int, head: bytes = b"") -> _Meta:
    first = _read_meta(fd, head, 0, 0)
    second = _read_meta(fd, head, 1, first.free_list.page_bytes)
    # Commits alternate between the two. A wrong ID would silently select the older one.
    even, odd = first.transaction, second.transaction
    if even % 2 or (abs(even - odd) != 1 and (even, odd) != (0, 0)):
        raise CorruptionError(f"the meta pages are of transactions {even} and {odd}")
    if first.free_list.page_bytes != second.free_list.page_bytes:
        raise CorruptionError("the meta pages disagree on the page size")
    return second if odd > even else first


def _read_meta(fd: int, head: bytes, page: int, offset: int) -> _Meta:
    size = _META_PAGE.size
    fields = _META_PAGE.unpack(head[offset : offset + size] or read_at(fd, offset, size, size))
    free_list, directory = [_Tree(*_TREE.unpack(record)) for record in fields[4:6]]
    last_page, transaction = fields[6:]
    if fields[:4] != (page, _META, _MAGIC, _VERSION) or free_list.page_bytes not in _PAGE_SIZES:
        raise CorruptionError(f"page {page} is not an LMDB meta page")
    free_list = free_list._replace(flags=free_list.flags & ~_SINGLE_FILE)
    return _Meta(transaction, free_list, directory, last_page + 1)


def read_at(fd: int, offset: int, needed: int, wanted: int) -> bytes:
    """Read from `needed` to `wanted` bytes."""
    try:
        data = os.pread(fd, wanted, offset)
    except OSError as error:
        if error.errno not in _UNREADABLE:
            raise
        raise CorruptionError(f"cannot read at offset {offset}: {error}") from error
    if len(data) < needed:
        raise _truncated(fd, offset + needed)
    return data


def _truncated(fd: int, needed: int) -> CorruptionError:
    size = os.fstat(fd).st_size
    return CorruptionError(f"it has {size} bytes, but its last commit needs at least {needed}")


def _node(page: bytes, offset: int) -> tuple[int, int, int]:
    return read_u32_le(page, offset), read_u16_le(page, offset + 4), read_u16_le(page, offset + 6)


def _children(page: bytes, offsets: list[int]) -> list[tuple[int, bytes]]:
    """Return a branch's (child page, lowest key). The first child has its parent's bound."""
    children: list[tuple[int, bytes]] = []
    for offset in offsets:
        low, high, key_size = _node(page, offset)
        key = page[offset + 8 : offset + 8 + key_size]
        if len(key) != key_size or (children and not key):
            raise CorruptionError(f"page {_NUMBER.unpack_from(page)[0]} has an invalid key")
        children.append((low | high << 32, key if children else b""))
    return children
