"""Writes a new bbolt file sequentially from sorted rows.

Trees are built left to right with one unfinished page per level, so memory use does not depend on
the file size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import BinaryIO, Final

from librt.strings import BytesWriter, write_i32_le

from esker.bbolt.layout import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_FLAG,
    CHECKSUM,
    ELEMENT_BYTES,
    HEADER,
    LEAF,
    MAGIC,
    META,
    META_FIELDS,
    VERSION,
    Row,
    fnv_1a,
)

PAGE_SIZE: Final = 4096
_HEADER_BYTES: Final = 16
PAGE_CAPACITY: Final = PAGE_SIZE - _HEADER_BYTES
_META_PAGES: Final = 2
_NO_FREELIST: Final = (1 << 64) - 1
"""As in etcd's own files. bbolt takes the pages that nothing refers to as free."""

WritePage = Callable[[int, int, list[bytes]], int]
_pack_header: Final = HEADER.pack


def pages_for(buckets: Iterable[Iterable[tuple[int, int]]]) -> int:
    """Return enough pages for a file, given each row's sizes of key and value. The count is exact
    for leaves, and slightly too high for branches. Keys may have up to 1,000 bytes.
    """
    pages = _META_PAGES + 1
    for rows in buckets:
        children, used, key_bytes_max = 1, 0, 0
        for key_bytes, value_bytes in rows:
            size = ELEMENT_BYTES + key_bytes + value_bytes
            if _ends_leaf(used, size):
                pages, children, used = pages + _pages_of(used), children + 1, 0
            used, key_bytes_max = used + size, max(key_bytes_max, key_bytes)
        pages += _pages_of(used)
        assert key_bytes_max <= 1000, key_bytes_max
        while children > 1:
            children = children // (PAGE_CAPACITY // (ELEMENT_BYTES + key_bytes_max) - 1) + 1
            pages += children
    return pages


def _ends_leaf(used: int, size: int) -> bool:
    """Longer leaves would waste less, but bbolt splits them into half-empty pages on any change."""
    return used > 0 and used + size > PAGE_CAPACITY


def _pages_of(payload_bytes: int) -> int:
    """Return the pages that a header and this payload take."""
    return (_HEADER_BYTES + payload_bytes + PAGE_SIZE - 1) // PAGE_SIZE


class BboltWriter:
    """A file being written. Add buckets in name order; the file is valid only after `finish`.

    A bbolt file begins with its size and the place of its root. Given a size from `pages_for`, the
    writer never seeks, so the file can be sent while it is written.
    """

    def __init__(self, file: BinaryIO, pages: int = 0) -> None:
        self._file = file
        self._pages = pages
        self._next = _META_PAGES
        self._buckets: list[Row] = []
        self._branches = _Branches(self._write_page)
        self._leaf: list[Row] = []
        self._leaf_bytes = 0
        file.write(_meta_pages(pages) if pages else bytes(_META_PAGES * PAGE_SIZE))

    def add_bucket(self, name: bytes, rows: Iterable[Row]) -> None:
        """Write a bucket, or its last rows. The keys must be ascending and not empty."""
        self.add_rows(rows)
        leaf, self._leaf, self._leaf_bytes = self._leaf, [], 0
        root = self._branches.finish(leaf[0][0] if leaf else b"", self._write_leaf(leaf, 0))
        self._branches = _Branches(self._write_page)
        self._buckets.append((name, BUCKET.pack(root, 0)))

    def add_rows(self, rows: Iterable[Row]) -> None:
        """Write rows of the bucket that the next `add_bucket` names."""
        for row in rows:
            size = ELEMENT_BYTES + len(row[0]) + len(row[1])
            if _ends_leaf(self._leaf_bytes, size):
                self._branches.add(0, self._leaf[0][0], self._write_leaf(self._leaf, 0))
                self._leaf, self._leaf_bytes = [], 0
            self._leaf.append(row)
            self._leaf_bytes += size

    def finish(self) -> None:
        """Write the root, which is the last page, and the meta pages unless they came first."""
        free = max(0, self._pages - 1 - self._next)
        self._file.write(bytes(free * PAGE_SIZE))
        self._next += free
        root = self._write_leaf(self._buckets, BUCKET_FLAG)
        assert root + 1 == self._next and self._pages in (0, self._next), "the size was too small"
        if not self._pages:
            self._file.seek(0)
            self._file.write(_meta_pages(self._next))

    def _write_leaf(self, rows: list[Row], flags: int) -> int:
        elements, offset = BytesWriter(), len(rows) * ELEMENT_BYTES
        parts = [b""]
        for key, value in rows:
            write_i32_le(elements, flags)
            write_i32_le(elements, offset)
            write_i32_le(elements, len(key))
            write_i32_le(elements, len(value))
            offset += len(key) + len(value) - ELEMENT_BYTES
            parts.append(key)
            parts.append(value)
        parts[0] = elements.getvalue()
        return self._write_page(LEAF, len(rows), parts)

    def _write_page(self, kind: int, count: int, parts: list[bytes]) -> int:
        """Append a page and return its number."""
        number, size = self._next, sum(len(part) for part in parts)
        pages = _pages_of(size)
        self._next += pages
        header = _pack_header(number, kind, count, pages - 1)
        self._file.writelines([header, *parts, bytes(pages * PAGE_SIZE - _HEADER_BYTES - size)])
        return number


def _meta_pages(pages: int) -> bytes:
    data, root = b"", pages - 1
    for txid in range(_META_PAGES):
        fields = META_FIELDS.pack(MAGIC, VERSION, PAGE_SIZE, 0, root, 0, _NO_FREELIST, pages, txid)
        page = HEADER.pack(txid, META, 0, 0) + fields + CHECKSUM.pack(fnv_1a(fields))
        data += page.ljust(PAGE_SIZE, b"\0")
    return data


class _Branches:
    """The unwritten branch pages of one tree, lowest level first.

    Every branch gets at least two children: bbolt panics when it deletes from a branch with one.
    """

    def __init__(self, write: WritePage) -> None:
        self._write = write
        self._levels: list[list[tuple[bytes, int]]] = []
        self._sizes: list[int] = []

    def add(self, level: int, key: bytes, page: int) -> None:
        """Add a child. When a level overflows a page, write all but its last two children."""
        if level == len(self._levels):
            self._levels.append([])
            self._sizes.append(0)
        children = self._levels[level]
        children.append((key, page))
        self._sizes[level] += BRANCH_ELEMENT.size + len(key)
        if self._sizes[level] > PAGE_CAPACITY and len(children) > 3:
            self._levels[level] = kept = children[-2:]
            self._sizes[level] = sum(BRANCH_ELEMENT.size + len(key) for key, _ in kept)
            self.add(level + 1, children[0][0], self._write_branch(children[:-2]))

    def finish(self, key: bytes, page: int) -> int:
        """Add the last leaf, write the remaining branches and return the root."""
        level = 0
        while level < len(self._levels):
            self.add(level, key, page)
            children = self._levels[level]
            key, page = children[0][0], self._write_branch(children)
            level += 1
        return page

    def _write_branch(self, children: list[tuple[bytes, int]]) -> int:
        elements, offset = [], len(children) * BRANCH_ELEMENT.size
        for key, page in children:
            elements.append(BRANCH_ELEMENT.pack(offset, len(key), page))
            offset += len(key) - BRANCH_ELEMENT.size
        return self._write(BRANCH, len(children), elements + [key for key, _ in children])
