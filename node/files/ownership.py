"""Gives the files that root restores to the user who will run the member.

systemd does not: it changes the owner of a service's files only if the state directory itself has
the wrong one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from esker.node.files.bootstrap import Directories


@contextmanager
def inherit_owner(data_dir: str, wal_dir: str) -> Iterator[None]:
    """After the block, a member's files and their new parents have the owner and group of the
    nearest directory that existed before it. Does nothing unless this process is root.
    """
    with ExitStack() as afterwards:
        for root in Directories.under(data_dir, wal_dir).roots if os.geteuid() == 0 else ():
            top = existing = Path(os.path.realpath(root))
            while not os.path.exists(existing):
                top, existing = existing, existing.parent
            owner = existing.stat()
            if owner.st_uid != 0:
                afterwards.callback(_give, top, owner.st_uid, owner.st_gid)
        yield


def _give(top: Path, user: int, group: int) -> None:
    """Work upwards and follow no links, so that the new owner cannot redirect us to other files."""
    # A failed restore leaves nothing, and in a container or on NFS, root may lack the privilege.
    with suppress(FileNotFoundError, PermissionError):
        for _, _, files, directory in os.fwalk(top, topdown=False):
            for name in files:
                os.chown(name, user, group, dir_fd=directory, follow_symlinks=False)
            os.chown(directory, user, group)
