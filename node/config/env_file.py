"""The settings of a command that runs beside a member, such as `esker recover`."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig

UNIT_FILE = "/etc/esker/esker.env"


def load_beside(flags: Sequence[str], env_file: str) -> NodeConfig:
    """Also reads a systemd environment file, which without any other settings is UNIT_FILE.

    Raises ConfigError, OSError and UnicodeError.
    """
    has_settings = flags or not {"ETCD_NAME", "ETCD_CONFIG_FILE"}.isdisjoint(os.environ)
    if not env_file and (has_settings or not os.path.exists(UNIT_FILE)):
        return load(flags, os.environ)
    text = Path(env_file or UNIT_FILE).read_text(encoding="utf-8-sig").replace("\\\n", "")
    lines = re.findall(
        r"""(?m)^\s*(?:export )?(ETCD_\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", text
    )
    if not lines:
        raise ConfigError([f"{env_file or UNIT_FILE} has no line such as ETCD_NAME=n1"])
    return load(flags, {**os.environ, **{name: value for name, _, value in lines}})
