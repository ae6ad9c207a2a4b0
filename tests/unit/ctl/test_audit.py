"""`eskerctl audit` on logs that a cluster rarely writes, and on bad files."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from codecs import BOM_UTF8
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import zstandard

from esker.ctl import cli

Line = dict[str, Any]


def change(revision: int, action: str = "put", key: str = "key", **fields: object) -> Line:
    own = {"proposal": f"{revision:x}", "cause": action, "user": "ann", "client": "host:1"}
    return mark(revision) | own | {"changes": [[action, key]]} | fields


def mark(revision: int, **fields: object) -> Line:
    return {"member": "n1", "history": "1", "revision": revision, **fields}


def old(revision: int, method: str = "KV/Put", **fields: object) -> Line:
    """A line of 0.4.0."""
    return {"user": "bob", "method": method, "result": "ok", "revision": revision, **fields}


def as_file(*lines: Line) -> bytes:
    """The lines are a second apart."""
    timed = ({"time": datetime.fromtimestamp(n, UTC), **line} for n, line in enumerate(lines))
    return "".join(json.dumps(line, default=datetime.isoformat) + "\n" for line in timed).encode()


NEXT = as_file(change(3, "delete"))
BAD_FILES = {
    "missing": None,
    "text": b"text\n",
    "prefixed": b"2027-01-10T12:00:00Z " + NEXT,
    "utf-16": NEXT.decode().encode("utf-16"),
    "cut gzip": gzip.compress(NEXT)[:-9],
    "cut zstd": zstandard.compress(NEXT) + zstandard.compress(NEXT)[:-9],
}
OLD_PUT, OLD_OTHER = old(2, keys=["key"]), old(3, keys=["other"])
OLD_RANGE = {"method": "KV/DeleteRange", "ranges": [["k", "\\x00"]], "deleted": 1}

LAST_CHANGES: dict[str, tuple[list[Line], int | None]] = {
    "a gap before it": ([change(9), change(10, key="other")], 9),
    "a gap after it": ([change(2), change(4, key="other")], None),
    "a time without a log": ([change(2), mark(3)], None),
    "older than the logs": ([mark(8), change(9, key="other")], None),
    "a replay": ([change(2), change(3), change(2, client=""), change(3, client="")], 3),
    "a lagging member": ([change(2), change(3), mark(2, member="n2")], 3),
    "half a revision": ([change(2), change(3, key="other", part=[0, 2])], None),
    "lines dropped at the end": ([change(2), {"lost": 8}], None),
    "a start after that": ([change(2), {"lost": 8}, mark(2, member="n2")], None),
    "calls dropped earlier": ([change(2), {"lost": 8}, change(3, key="other")], 2),
    "a restore": ([change(2), change(3), mark(2, history="2")], None),
    "a change since a restore": ([change(2), change(9), change(3, history="2")], 3),
    "two clusters": ([change(2), change(2, history="2"), change(3)], None),
    "a copy of the disk": ([change(2), change(3), mark(2)], None),
    "a copy that has caught up": (
        [change(2), change(3), change(3, key="other", proposal="ff"), change(4, key="other")],
        None,
    ),
    "an old put": ([OLD_PUT, OLD_OTHER], 2),
    "an old range delete": ([OLD_PUT, old(3, **OLD_RANGE), old(4, **OLD_RANGE)], 3),
    "an old expiry": ([OLD_PUT, old(4, **OLD_RANGE)], None),
    "an old lease": ([OLD_PUT | {"lease": "7"}], None),
    "an old timeout": ([OLD_PUT, old(0, keys=["key"], result="unknown")], None),
    "an old restore": ([OLD_PUT, OLD_OTHER, old(4, keys=["key"]), OLD_OTHER], None),
    "an upgrade": ([OLD_PUT, OLD_OTHER, mark(3), change(4, key="other")], 2),
    "an upgrade with a gap": ([OLD_PUT, mark(3)], None),
}


@pytest.mark.parametrize(("lines", "revision"), LAST_CHANGES.values(), ids=LAST_CHANGES)
def test_the_last_change(tmp_path: Path, capsys, lines: list[Line], revision: int | None) -> None:
    (path := tmp_path / "log").write_bytes(as_file(*lines))
    code = cli.run(["audit", "key", str(path), "-w", "json"])
    last = json.loads(capsys.readouterr().out)["last"]
    assert (code, last and last["revision"]) == (revision is None, revision)
    assert cli.run(["audit", "key", str(path)]) == code


@pytest.mark.parametrize("module", [gzip, bz2, lzma, zstandard])
def test_compressed_files_are_read_in_any_order(tmp_path: Path, capsys, module) -> None:
    first, second, third = as_file(change(2), change(3), change(4, user="eve")).splitlines(True)
    noise = b'plain text\n{"level":"info"}\n\xff\n[]\n' + first[:-9] + b"\n"
    (tmp_path / "log").write_bytes(noise + third)
    (tmp_path / "log.1").write_bytes(module.compress(first) + module.compress(second))
    assert cli.run(["audit", "key", str(tmp_path / "log"), str(tmp_path / "log.1")]) == 0
    *changes, verdict = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in changes] == ["2", "3", "4"] and "eve" in verdict


@pytest.mark.parametrize("content", BAD_FILES.values(), ids=BAD_FILES)
def test_one_bad_file_leaves_no_answer(tmp_path: Path, capsys, content: bytes | None) -> None:
    (tmp_path / "good").write_bytes(as_file(change(2)))
    if content is not None:
        (tmp_path / "bad").write_bytes(content)
    assert cli.run(["audit", "key", str(tmp_path / "good"), str(tmp_path / "bad")]) == 1
    output = capsys.readouterr()
    assert str(tmp_path / "bad") in output.err and not output.out


@pytest.mark.parametrize(
    "start", [BOM_UTF8, bytes(100), b"log\0ustar\0"], ids=["an editor", "copytruncate", "tar"]
)
def test_empty_files_and_padding(tmp_path: Path, capsys, start: bytes) -> None:
    (empty := tmp_path / "empty").write_bytes(NEXT[:20] + bytes(20))  # After a power loss.
    (path := tmp_path / "log").write_bytes(start + as_file(change(2)))
    assert cli.run(["audit", "key", str(empty)]) == 1
    assert cli.run(["audit", "key", str(empty), str(path), "-w", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["last"]["revision"] == 2


@pytest.mark.parametrize(
    ("typed", "logged"), [(r"a\x00b", r"a\x00b"), (r"a\\b", r"a\\b"), (r"C:\dir", r"C:\\dir")]
)
def test_a_key_may_be_spelled_as_in_the_log(tmp_path: Path, capsys, typed, logged) -> None:
    (path := tmp_path / "log").write_bytes(as_file(change(2, key=logged)))
    assert cli.run(["audit", typed, str(path), "-w", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["last"]["revision"] == 2


def test_a_backslash_that_was_meant_literally_gives_no_wrong_answer(tmp_path: Path) -> None:
    (path := tmp_path / "log").write_bytes(as_file(change(2, key=r"C:\\temp")))
    assert cli.run(["audit", r"C:\temp", str(path)]) == 1


def test_zstd_may_begin_with_a_skippable_frame(tmp_path: Path) -> None:
    skipped = b"\x50\x2a\x4d\x18\x01\0\0\0x"
    (path := tmp_path / "log").write_bytes(skipped + zstandard.compress(as_file(change(2))))
    assert cli.run(["audit", "key", str(path)]) == 0
