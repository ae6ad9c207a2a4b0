"""Reading bbolt files written by real etcd servers, and corrupt ones."""

from __future__ import annotations

import struct
from io import BytesIO

import pytest

from esker.bbolt.reader import BboltFile, DamagedFile, is_bbolt
from esker.bbolt.writer import BboltWriter
from tests.etcd_snapshots import read

PAGE = 4096
ROWS = [(b"%05d" % number, b"v" * 100) for number in range(1000)]


def written() -> bytes:
    file = BytesIO()
    writer = BboltWriter(file)
    writer.add_bucket(b"key", ROWS)
    writer.finish()
    return file.getvalue()


def rows(data: bytes, bucket: bytes = b"key") -> list[tuple[bytes, bytes]]:
    return [row for leaf in BboltFile(BytesIO(data)).leaves(bucket) for row in leaf.rows]


def changed(data: bytes, at: int, text: bytes) -> bytes:
    return data[:at] + text + data[at + len(text) :]


def test_an_etcd_file() -> None:
    data = read("mixed-3.6")
    assert is_bbolt(data[:100])
    file = BboltFile(BytesIO(data))
    assert file.buckets == [
        *(b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"key", b"lease"),
        *(b"members", b"members_removed", b"meta"),
    ]
    assert (file.page_size, file.page_count) == (PAGE, len(data) // PAGE)
    assert len(rows(data)) == 645
    assert rows(data, b"cluster") == [(b"clusterVersion", b"3.6.0")]
    assert rows(data, b"members_removed") == rows(data, b"none") == []


def test_the_other_meta_page_is_used_when_one_is_damaged() -> None:
    data = written()
    assert rows(changed(data, 40, b"x")) == rows(changed(data, PAGE + 40, b"x")) == ROWS
    with pytest.raises(DamagedFile, match=r"page 0: .*meta pages"):
        BboltFile(BytesIO(changed(changed(data, 40, b"x"), PAGE + 40, b"x")))


def test_the_newer_transaction_wins() -> None:
    """A snapshot taken right after a commit has two different meta pages."""
    data = read("services-3.5")
    txids = [struct.unpack_from("<Q", data, page * PAGE + 16 + 48)[0] for page in (0, 1)]
    older = txids.index(min(txids))
    assert rows(changed(data, older * PAGE + 40, b"x")) == rows(data)


@pytest.mark.parametrize(
    ("at", "text", "reason"),
    [
        (5 * PAGE, b"\x07", "page 5: its header is damaged"),
        (5 * PAGE + 8, b"\x10", "page 5: it is neither a branch nor a leaf"),
        (5 * PAGE + 10, b"\xff\xff", "page 5: "),
        (5 * PAGE + 12, b"\xff\xff", "page 5: its header is damaged"),
        (5 * PAGE + 16, b"\x01", "page 5: element 0 of 33 is damaged"),
        (5 * PAGE + 16 + 3 * 16 + 12, b"\xff\xff", "page 5: element 3 of 33 is damaged"),
        (5 * PAGE + 16 + 33 * 16, b"zzzzz", "page 5: its keys are not in order"),
    ],
)
def test_damaged_pages_are_named(at: int, text: bytes, reason: str) -> None:
    with pytest.raises(DamagedFile, match=reason):
        rows(changed(written(), at, text))


def test_pages_that_refer_to_each_other() -> None:
    data = written()
    root = BboltFile(BytesIO(data)).page_count - 2
    child = root * PAGE + 16 + 8
    for place, number, reason in [
        (0, root, f"page {root}: it is one of its own children"),
        (1, 5000, "page 5000: another page refers to it, but it does not exist"),
        (2, 3, "page 3: its keys belong before another page"),
    ]:
        with pytest.raises(DamagedFile, match=reason):
            rows(changed(data, child + place * 16, struct.pack("<Q", number)))
