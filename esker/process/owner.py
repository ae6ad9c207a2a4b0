"""Runs a member as the owner of its directory, if the program runs as root.

Otherwise one command under `sudo` would leave files that the site's own user cannot open.
"""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from esker.protocol.unix_sockets import SERVE_FOLDER

_NEEDED = ("PYTHON", "LD_", "DYLD_", "ESKER_", "SSL_CERT_", "LANG", "LC_", "TZ")
"""Prefixes of variables. The owner could read the others too, which may hold root's passwords."""


def as_owner(data_dir: Path, environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments of `subprocess.Popen` for the user and the environment.

    A new directory gets the owner of its parent. Raises PermissionError if that is meant for the
    users of a group, since root cannot know which of them will need it.
    """
    paths = data_dir / SERVE_FOLDER, data_dir / "member", data_dir, *data_dir.parents
    path = next(filter(os.path.lexists, paths))
    found = path.lstat()
    if os.geteuid() == found.st_uid == 0 and _is_for_another_group(found):
        raise PermissionError(
            f"{path} is shared with the group {found.st_gid}, which could not open root's data."
            " Run this as the service's user, or first give the directory its owner and mode 700"
        )
    if os.geteuid() != 0 or found.st_uid == 0:
        return {"env": dict(environment)}
    groups = []
    with suppress(KeyError):  # In a container, the user may have no name.
        account = pwd.getpwuid(found.st_uid)
        groups = os.getgrouplist(account.pw_name, account.pw_gid)
    needed = {name: text for name, text in environment.items() if name.startswith(_NEEDED)}
    return {
        "env": needed,
        "user": found.st_uid,
        "group": found.st_gid,
        "extra_groups": groups,
    }


def _is_for_another_group(folder: os.stat_result) -> bool:
    is_writable = stat.S_ISDIR(folder.st_mode) and bool(folder.st_mode & stat.S_IWGRP)
    return is_writable and folder.st_gid not in (os.getegid(), *os.getgroups())
