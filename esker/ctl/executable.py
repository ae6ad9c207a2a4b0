"""Support for running as the single executable that PyInstaller builds from `eskerctl.spec`."""

from __future__ import annotations

import os
import sys

from esker import ctl

ESKERCTL = (sys.executable, *(() if getattr(sys, "frozen", False) else ("-m", ctl.__name__)))


def user_environment() -> dict[str, str]:
    """Return the environment for a user's command.

    The executable points LD_LIBRARY_PATH at its bundled libraries, which other programs must not
    load.
    """
    environment = dict(os.environ)
    if getattr(sys, "frozen", False):
        environment.pop("LD_LIBRARY_PATH", None)
        if original := environment.pop("LD_LIBRARY_PATH_ORIG", None):
            environment["LD_LIBRARY_PATH"] = original
    return environment
