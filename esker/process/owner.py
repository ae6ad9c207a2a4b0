"""Runs a member as the owner of its directory, if the program runs as root.

Otherwise one command under `sudo` would leave files that the site's own user cannot open.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from esker.protocol.unix_sockets import SERVE_FOLDER

_NEEDED = ("PYTHON", "LD_", "DYLD_", "ESKER_", "SSL_CERT_", "LANG", "LC_", "TZ")
"""Prefixes of variables. The owner could read the others too, which may hold root's passwords."""


def as_owner(data_dir: Path, environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments of `subprocess.Popen` for the user and the environment.

    A new directory gets the owner of its parent.
    """
    paths = data_dir / SERVE_FOLDER, data_dir / "member", data_dir, *data_dir.parents
    found = next(filter(os.path.lexists, paths)).lstat()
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
