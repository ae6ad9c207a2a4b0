"""Writing bbolt files: rows round-trip, and bbolt's invariants hold."""

from __future__ import annotations

from io import BytesIO

import pytest

from esker.bbolt.layout import BRANCH, LEAF
from esker.bbolt.reader import BboltFile
from esker.bbolt.writer import BboltWriter, pages_for

Rows = list[tuple[bytes, bytes]]

TREES: dict[str, Rows] = {
    "empty": [],
    "one row": [(b"a", b"")],
    "large values": [(b"%d" % number, b"x" * number * 3000) for number in range(1, 9)],
    "long keys": [(b"%03d" % number + b"k" * 3000, b"") for number in range(30)],
    "three levels": [(b"%06d" % number + b"k" * 400, b"v" * 3000) for number in range(400)],
    **{
        f"{size} full pages": [(b"%06d" % number, b"v" * 4000) for number in range(size)]
        for size in (1, 2, 3, 184, 185, 186, 187, 188)
    },
}


def write(**buckets: Rows) -> BboltFile:
    file = BytesIO()
    writer = BboltWriter(file)
    for name, rows in buckets.items():
        writer.add_bucket(name.encode(), rows)
    writer.finish()
    return BboltFile(file)


@pytest.mark.parametrize("rows", TREES.values(), ids=TREES)
def test_rows_round_trip(rows: Rows) -> None:
    file = write(a=[(b"first", b"bucket")], b=rows, c=[(b"last", b"bucket")])
    assert file.buckets == [b"a", b"b", b"c"]
    assert [row for leaf in file.leaves(b"b") for row in leaf.rows] == rows


@pytest.mark.parametrize("rows", TREES.values(), ids=TREES)
def test_a_branch_has_two_children(rows: Rows) -> None:
    """bbolt panics when it deletes from a branch with only one."""
    file = write(b=rows)
    number = 2
    while number < file.page_count:
        page = file.page(number)
        assert page.kind in (BRANCH, LEAF)
        assert page.kind == LEAF or page.elements > 1
        number += len(page.data) // file.page_size


MIXED: dict[str, Rows] = {
    "tiny rows": [(number.to_bytes(3), b"") for number in range(100_000)],
    "short and long": [(b"%04d" % number, bytes(number % 3 * 4030)) for number in range(2000)],
    "full pages": [(b"%d" % size, bytes(size)) for size in (4059, 4060, 4061, 8156, 8157)],
}


@pytest.mark.parametrize("name", [*sorted(TREES.keys() - {"long keys"}), *MIXED])
def test_a_file_of_known_size_is_written_without_seeking(name: str) -> None:
    rows, file = (TREES | MIXED)[name], BytesIO()
    file.seek = None
    pages = pages_for([[(len(key), len(value)) for key, value in rows]])
    writer = BboltWriter(file, pages)
    writer.add_rows(rows[:5])
    writer.add_bucket(b"b", rows[5:])
    writer.finish()
    assert len(file.getvalue()) == pages * 4096
    assert list(BboltFile(BytesIO(file.getvalue())).rows(b"b")) == rows
