"""The baseline: the oldest commit whose files and peers every later build must work with.

`files.tar.xz` has what it wrote for a lone member named `old`:

    data/          the data directory, without the WAL's preallocated space
    snapshot.db    from `eskerctl snapshot save`
    backup/        from `eskerctl backup run`

The member has the keys in VALUES, a deleted key, a lease, and a user `ann` with the role `reader`.
It is compacted at revision 3.
"""

from __future__ import annotations

import tarfile
from pathlib import Path

COMMIT = "550c9a85d2ffaa5c52c37f0d693dcd05b2530c2e"
VALUES = {b"big": b"b" * 9000, b"color": b"c3", b"empty": b"", b"k" * 200: b"long", b"leased": b"v"}
LEASE_ID = 0x10655A825B9C447C
HASH_KV = 2942994471
"""The HashKV that the member returned."""


def unpack(directory: Path) -> None:
    with tarfile.open(Path(__file__).with_name("files.tar.xz")) as archive:
        for entry in archive:
            if content := archive.extractfile(entry):
                (directory / entry.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / entry.name).write_bytes(content.read())
