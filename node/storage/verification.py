"""Checks the files of a stopped member, or a backup, without changing them or crashing on them."""

from __future__ import annotations

import os

from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.files import verify
from esker.mvcc.lmdb.generations import current_file


def database_faults(path: str) -> list[str]:
    """Return what keeps a database from being used, or an empty list. Reads all of it.

    `path` is a database file or a member's `backend` directory. Each fault names the file.
    """
    try:
        verify(current_file(path) if os.path.isdir(path) else path)
    except (MvccError, OSError) as error:
        return [str(error)]
    return []
