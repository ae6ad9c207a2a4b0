"""Reads the buckets of a bbolt file.

>>> from io import BytesIO
>>> from esker.bbolt.writer import BboltWriter
>>> file = BytesIO()
>>> writer = BboltWriter(file)
>>> writer.add_bucket(b"fruit", [(b"apple", b"red"), (b"pear", b"green")])
>>> writer.finish()
>>> opened = BboltFile(file)
>>> opened.buckets
[b'fruit']
>>> list(opened.leaves(b"fruit"))
[Leaf(page=2, rows=[(b'apple', b'red'), (b'pear', b'green')])]
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, product
from operator import attrgetter
from typing import IO, NamedTuple

from librt.strings import read_u32_le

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
    META_FIELDS,
    VERSION,
    Row,
    fnv_1a,
)

PAGE_SIZES = tuple(1024 << shift for shift in range(7))
_SUBTREES = 64
"""A tree is split at the first level with this many pages, so that the halves are about equal."""
DEPTH_MAX = 32
"""A deeper tree must contain a cycle; three levels already hold millions of rows."""


class DamagedFile(Exception):
    """The file is truncated or corrupt. The message names the page and the reason."""


class TreePage(NamedTuple):
    """A branch or a leaf. `data` includes the header and the overflow pages."""

    number: int
    kind: int
    elements: int
    data: bytes


class Leaf(NamedTuple):
    """The keys and values of one leaf. `page` is 0 for an inline page."""

    page: int
    rows: list[Row]


def is_bbolt(head: bytes) -> bool:
    """Return whether `head`, at least the first 20 bytes of a file, starts a bbolt file."""
    return head[HEADER.size : HEADER.size + 4] == MAGIC.to_bytes(4, "little")


class Meta(NamedTuple):
    """A meta page. `root` is the page of the bucket directory."""

    txid: int
    page_size: int
    page_count: int
    root: int


def _read(file: IO[bytes], start: int, size: int) -> bytes:
    file.seek(start)
    return file.read(size)


def newest_meta(file: IO[bytes]) -> Meta | None:
    """Return the newer of the two meta pages, or None if neither is valid."""
    length, found = HEADER.size + META_FIELDS.size + CHECKSUM.size, []
    for number, page_size in product((0, 1), PAGE_SIZES):
        head = _read(file, number * page_size, length)
        if len(head) < length:
            continue
        fields = head[HEADER.size : -CHECKSUM.size]
        magic, version, size, _, root, _, _, count, txid = META_FIELDS.unpack(fields)
        if (magic, version, size) == (MAGIC, VERSION, page_size) and (
            CHECKSUM.unpack(head[-CHECKSUM.size :])[0] == fnv_1a(fields)
        ):
            found.append(Meta(txid, size, count, root))
    return max(found, default=None)


class BboltFile:
    """An open file, which must not change. All methods raise DamagedFile on a corrupt page.

    Pages are read on demand, so memory use does not depend on the file's size.

    - `page_size`: in bytes.
    - `page_count`: the number of pages as of the last transaction.
    - `buckets`: the bucket names, sorted.
    - `pages_read`: pages read so far. Once every bucket has been read, the rest are free.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.pages_read = 2
        meta = newest_meta(file)
        if meta is None:
            raise DamagedFile("page 0: neither of the two meta pages is valid")
        _, self.page_size, self.page_count, root = meta
        needed = self.page_size * self.page_count
        if (size := file.seek(0, 2)) < needed:  # To its end.
            raise DamagedFile(
                f"page {size // self.page_size}: the file ends here, after {size} bytes;"
                f" its last transaction needs {needed}"
            )
        self._headers = dict(
            row
            for leaf in _leaves(self._pages([self.page(root)]), BUCKET_FLAG)
            for row in leaf.rows
        )
        self.buckets = list(self._headers)

    def leaves(self, bucket: bytes) -> Iterator[Leaf]:
        """Yield a bucket's leaves in key order; none if the bucket does not exist."""
        header = self._headers.get(bucket)
        if header is None:
            return iter(())
        if len(header) < BUCKET.size:
            raise DamagedFile(f"page 0: the header of bucket {bucket!r} is damaged")
        root = BUCKET.unpack_from(header)[0]
        if root:
            return _leaves(self._pages([self.page(root)]), 0)
        inline = header[BUCKET.size :]
        if len(inline) < HEADER.size:
            raise DamagedFile(f"page 0: the bucket {bucket!r} has no root")
        _, kind, count, _ = HEADER.unpack_from(inline)
        return iter([Leaf(0, read_leaf(TreePage(0, kind, count, inline), 0))])

    def rows(self, bucket: bytes) -> Iterator[Row]:
        """Yield a bucket's rows in key order; none if the bucket does not exist."""
        return chain.from_iterable(map(attrgetter("rows"), self.leaves(bucket)))

    def last_key(self, bucket: bytes) -> bytes:
        """Return a bucket's highest key without a scan, or nothing if the bucket is empty."""
        header = self._headers.get(bucket, b"")
        leaves = self.leaves(bucket)
        if len(header) >= BUCKET.size and (root := BUCKET.unpack_from(header)[0]):
            page, depth = self.page(root), 0
            while page.kind != LEAF:
                page, depth = self.page(_children(page, depth)[-1]), depth + 1
            leaves = _leaves(self._pages([page], depth), 0)
        return max((key for leaf in leaves for key, _ in leaf.rows), default=b"")

    def halves(self, bucket: bytes) -> tuple[Iterator[Leaf], Iterator[Leaf]]:
        """Split a bucket's leaves into two roughly equal halves, lower keys first.

        Reads only the upper levels of the tree.
        """
        header = self._headers.get(bucket, b"")
        root = BUCKET.unpack_from(header)[0] if len(header) >= BUCKET.size else 0
        if not root:
            return self.leaves(bucket), iter(())
        level, depth = [self.page(root)], 0
        while len(level) < _SUBTREES and level[0].kind != LEAF:
            level = [self.page(child) for page in level for child in _children(page, depth)]
            depth += 1
        middle = len(level) // 2
        return (
            _leaves(self._pages(level[:middle], depth), 0),
            _leaves(self._pages(level[middle:], depth), 0),
        )

    def page(self, number: int) -> TreePage:
        """Return a page together with its overflow pages."""
        size = self.page_size
        if not 1 < number < self.page_count:
            raise DamagedFile(f"page {number}: another page refers to it, but it does not exist")
        start = number * size
        data = _read(self._file, start, size)
        self.pages_read += 1
        stored_number, kind, count, overflow = HEADER.unpack_from(data)
        if stored_number != number or number + overflow >= self.page_count:
            raise DamagedFile(f"page {number}: its header is damaged ({data[: HEADER.size].hex()})")
        if overflow:
            self.pages_read += overflow
            data = _read(self._file, start, (overflow + 1) * size)
        return TreePage(number, kind, count, data)

    def _pages(self, roots: Iterable[TreePage], depth: int = 0) -> Iterator[TreePage]:
        """Yield the leaves below these pages, in key order."""
        for page in roots:
            if page.kind == LEAF and (page.elements or not depth):
                yield page
            else:
                yield from self._pages(map(self.page, _children(page, depth)), depth + 1)


def _children(page: TreePage, depth: int) -> list[int]:
    if depth == DEPTH_MAX:
        raise DamagedFile(f"page {page.number}: it is one of its own children")
    end = HEADER.size + page.elements * BRANCH_ELEMENT.size
    if page.kind != BRANCH or not page.elements or end > len(page.data):
        raise DamagedFile(f"page {page.number}: it is neither a branch nor a leaf with elements")
    return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(page.data[HEADER.size : end])]


def _leaves(pages: Iterable[TreePage], flags: int) -> Iterator[Leaf]:
    last = b""
    for page in pages:
        rows = read_leaf(page, flags)
        if rows:
            if rows[0][0] <= last:
                raise DamagedFile(f"page {page.number}: its keys belong before another page")
            last = rows[-1][0]
            yield Leaf(page.number, rows)


def read_leaf(page: TreePage, flags: int) -> list[Row]:
    """Return a leaf's keys and values. Every element must have exactly these flags.

    This is the hot loop for multi-gigabyte files; keep it minimal.
    """
    kind, count, data = page.kind, page.elements, page.data
    at, size, last = HEADER.size, len(data), b""
    if kind != LEAF or at + count * ELEMENT_BYTES > size:
        raise DamagedFile(f"page {page.number}: it is not a leaf with {count} elements")
    rows: list[Row] = []
    for _ in range(count):
        start: int = at + read_u32_le(data, at + 4)
        middle: int = start + read_u32_le(data, at + 8)
        end: int = middle + read_u32_le(data, at + 12)
        key = data[start:middle]
        if end > size or read_u32_le(data, at) != flags:
            raise DamagedFile(f"page {page.number}: element {len(rows)} of {count} is damaged")
        if key <= last:
            raise DamagedFile(f"page {page.number}: its keys are not in order")
        rows.append((key, data[middle:end]))
        last = key
        at += ELEMENT_BYTES
    return rows
