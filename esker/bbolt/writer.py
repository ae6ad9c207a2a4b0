"""BboltWriter: writes a new bbolt file from sorted rows, one page after another.

The pages of a tree are written from left to right. At each level of the tree, only one page is kept
in memory until it is full. So the size of the file does not matter.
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
ROOM = PAGE_SIZE - HEADER.size

WritePage = Callable[[int, int, bytes], int]


class BboltWriter:
    """A file that is being written. Add the buckets in ascending order of their names. The file is
    valid after `finish`, and not before.
    """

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
        """Write the pages of a tree, and return the number of its root."""
        branches = _Branches(self._write_page)
        page: list[Row] = []
        room = ROOM
        for row in rows:
            key, value = row
            room -= LEAF_ELEMENT.size + len(key) + len(value)
            if room < 0 and page:
                branches.add(0, page[0][0], self._write_leaf(page, flags))
                page = []
                room = ROOM - LEAF_ELEMENT.size - len(key) - len(value)
            page.append(row)
        last = self._write_leaf(page, flags)
        return branches.finish(page[0][0] if page else b"", last)

    def _write_leaf(self, rows: list[Row], flags: int) -> int:
        elements, distance = [], len(rows) * LEAF_ELEMENT.size
        for key, value in rows:
            elements.append(LEAF_ELEMENT.pack(flags, distance, len(key), len(value)))
            distance += len(key) + len(value) - LEAF_ELEMENT.size
        texts = [text for row in rows for text in row]
        return self._write_page(LEAF, len(rows), b"".join(elements + texts))

    def _write_page(self, kind: int, count: int, text: bytes) -> int:
        """Write a page after the last one, and return its number."""
        number = self._next
        pages = -(-(HEADER.size + len(text)) // PAGE_SIZE)
        self._next += pages
        page = HEADER.pack(number, kind, count, pages - 1) + text
        self._file.write(page.ljust(pages * PAGE_SIZE, b"\0"))
        return number


class _Branches:
    """The branches of one tree that are not written yet, from the lowest level up.

    Each branch gets at least two children. bbolt panics if it deletes from a branch with only one.
    """

    def __init__(self, write: WritePage) -> None:
        self._write = write
        self._levels: list[list[tuple[bytes, int]]] = []

    def add(self, level: int, key: bytes, page: int) -> None:
        """Add a child. If the children of a level fill a page, write all but the last two."""
        if level == len(self._levels):
            self._levels.append([])
        children = self._levels[level]
        children.append((key, page))
        size = sum(BRANCH_ELEMENT.size + len(key) for key, _ in children)
        if size > ROOM and len(children) > 3:
            self._levels[level] = children[-2:]
            self.add(level + 1, children[0][0], self._write_branch(children[:-2]))

    def finish(self, key: bytes, page: int) -> int:
        """Add the last leaf, write all branches that are left, and return the root."""
        level = 0
        while level < len(self._levels):
            self.add(level, key, page)
            children = self._levels[level]
            key, page = children[0][0], self._write_branch(children)
            level += 1
        return page

    def _write_branch(self, children: list[tuple[bytes, int]]) -> int:
        elements, distance = [], len(children) * BRANCH_ELEMENT.size
        for key, page in children:
            elements.append(BRANCH_ELEMENT.pack(distance, len(key), page))
            distance += len(key) - BRANCH_ELEMENT.size
        return self._write(BRANCH, len(children), b"".join(elements + [key for key, _ in children]))
