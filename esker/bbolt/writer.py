"""Writes a new bbolt file sequentially from sorted rows.

Trees are built left to right with one unfinished page per level, so memory use does not depend on
the file size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import BinaryIO

from esker.bbolt.layout import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_FLAG,
    CHECKSUM,
    FREELIST,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META,
    META_FIELDS,
    VERSION,
    Row,
    fnv_1a,
)

PAGE_SIZE = 4096
FREELIST_PAGE = 2
FIRST_PAGE = 3
PAGE_CAPACITY = PAGE_SIZE - HEADER.size

WritePage = Callable[[int, int, bytes], int]


class BboltWriter:
    """A file being written. Add buckets in name order; the file is valid only after `finish`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._next = FIRST_PAGE
        self._buckets: list[Row] = []
        file.write(bytes(FIRST_PAGE * PAGE_SIZE))

    def add_bucket(self, name: bytes, rows: Iterable[Row]) -> None:
        """Write a bucket. The keys must be ascending and not empty."""
        self._buckets.append((name, BUCKET.pack(self._write_tree(rows, 0), 0)))

    def finish(self) -> None:
        """Write the root, the empty freelist and the two meta pages."""
        root = self._write_tree(self._buckets, BUCKET_FLAG)
        self._file.seek(0)
        for txid in (0, 1):
            fields = META_FIELDS.pack(
                *(MAGIC, VERSION, PAGE_SIZE, 0, root, 0, FREELIST_PAGE, self._next, txid)
            )
            page = HEADER.pack(txid, META, 0, 0) + fields + CHECKSUM.pack(fnv_1a(fields))
            self._file.write(page.ljust(PAGE_SIZE, b"\0"))
        self._file.write(HEADER.pack(FREELIST_PAGE, FREELIST, 0, 0))

    def _write_tree(self, rows: Iterable[Row], flags: int) -> int:
        """Write a tree and return its root page number."""
        branches = _Branches(self._write_page)
        page: list[Row] = []
        free = PAGE_CAPACITY
        for row in rows:
            key, value = row
            free -= LEAF_ELEMENT.size + len(key) + len(value)
            if free < 0 and page:
                branches.add(0, page[0][0], self._write_leaf(page, flags))
                page = []
                free = PAGE_CAPACITY - LEAF_ELEMENT.size - len(key) - len(value)
            page.append(row)
        last = self._write_leaf(page, flags)
        return branches.finish(page[0][0] if page else b"", last)

    def _write_leaf(self, rows: list[Row], flags: int) -> int:
        elements, offset = [], len(rows) * LEAF_ELEMENT.size
        for key, value in rows:
            elements.append(LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
            offset += len(key) + len(value) - LEAF_ELEMENT.size
        data = [payload for row in rows for payload in row]
        return self._write_page(LEAF, len(rows), b"".join(elements + data))

    def _write_page(self, kind: int, count: int, payload: bytes) -> int:
        """Append a page and return its number."""
        number = self._next
        pages = -(-(HEADER.size + len(payload)) // PAGE_SIZE)
        self._next += pages
        page = HEADER.pack(number, kind, count, pages - 1) + payload
        self._file.write(page.ljust(pages * PAGE_SIZE, b"\0"))
        return number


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
        return self._write(BRANCH, len(children), b"".join(elements + [key for key, _ in children]))
