"""Damages a stopped member's files with torn writes and flipped bits."""

from __future__ import annotations

import random
from pathlib import Path

from esker.mvcc.backend import KEY
from esker.mvcc.lmdb.files import read_file, write_file

TAIL_BYTES = 8
"""Shorter than a record header, so these bytes always belong to the last record."""


def segments(data_dir: Path) -> list[Path]:
    """The WAL segments, oldest first."""
    return sorted((data_dir / "member" / "wal").glob("*-*.wal"))


def end_of_data(path: Path) -> int:
    """The offset just past the last record.

    Segments are zero-padded at the end, and no record ends in a zero byte.
    """
    return len(path.read_bytes().rstrip(b"\0"))


def tear(data_dir: Path) -> str:
    """Tear off the end of the last write.

    Only valid if the member died before fsync, since any other tail may have been acknowledged.
    """
    path = segments(data_dir)[-1]
    end = end_of_data(path)
    with path.open("r+b") as file:
        file.seek(end - TAIL_BYTES)
        file.write(bytes(TAIL_BYTES))
    return f"{path.name}: {TAIL_BYTES} bytes before {end} lost"


def append_garbage(data_dir: Path, chance: random.Random) -> str:
    """Append a partial record to the WAL."""
    path = segments(data_dir)[-1]
    end = end_of_data(path)
    with path.open("r+b") as file:
        file.seek(end)
        file.write(bytes(chance.randrange(1, 256) for _ in range(TAIL_BYTES)))
    return f"{path.name}: {TAIL_BYTES} bytes of garbage at {end}"


def flip(path: Path, offset: int, bit: int = 0) -> None:
    """Flip one bit of a file."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def database(data_dir: Path) -> Path:
    """The database file of the current generation."""
    backend = data_dir / "member" / "backend"
    return backend / (backend / "CURRENT").read_text().strip() / "data.mdb"


def alter_a_value(data_dir: Path) -> None:
    """Alter the latest put whose value ends in `value`.

    The checksums are valid, as after a bug, but the row differs from the other members'.
    """
    data = str(database(data_dir))
    with read_file(data) as file:
        tables = {name: dict(file.rows(name)) for name in file.tables}
    key = max(key for key, row in tables[KEY].items() if row.endswith(b"value"))
    tables[KEY][key] = tables[KEY][key][:-5] + b"VALUE"
    Path(data).unlink()
    write_file(data, 0, list(tables), lambda name: tables[name].items())
