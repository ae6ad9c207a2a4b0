"""Files that earlier builds of esker wrote. Every later build must be able to read them.

format-1    `data/`, the directory of a lone member named `old`, without the WAL's preallocated
            space, and `backup.db`, its snapshot. Written by commit d3fce15. It has the keys in
            VALUES, a deleted key, a lease, and a user `ann` with the role `reader`, and is
            compacted at revision 3.
"""

from __future__ import annotations

import tarfile
from pathlib import Path

VALUES = {b"big": b"b" * 9000, b"color": b"c3", b"empty": b"", b"k" * 200: b"long", b"leased": b"v"}
LEASE_ID = 0x6EE24973706DB8E8
HASH_KV = 2556071111
"""The HashKV that the member returned."""


def unpack(name: str, directory: Path) -> None:
    with tarfile.open(Path(__file__).parent / f"{name}.tar.xz") as archive:
        for entry in archive:
            if content := archive.extractfile(entry):
                (directory / entry.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / entry.name).write_bytes(content.read())
