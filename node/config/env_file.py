"""The settings of a command that runs beside a member, such as `esker recover`."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Sequence
from contextlib import chdir, suppress
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig
from esker.node.config.sources import RawSettings, read_arguments
from esker.protocol.secret import VARIABLE
from esker.protocol.unix_sockets import CONTROL, SERVE_FOLDER, short_path

UNIT_FILE = "/etc/esker/esker.env"
_SUPERVISOR_SECONDS = 30.0


def load_beside(flags: Sequence[str], env_file: str) -> NodeConfig:
    """Also reads a systemd environment file, which without any other settings is UNIT_FILE. For an
    embedded member, `--data-dir` is enough.

    Raises ConfigError, OSError and UnicodeError.
    """
    if env_file:
        return _load_file(flags, env_file)
    given = RawSettings()
    read_arguments(given, flags)
    data_dir, _ = given.values.get("data-dir", ("", ""))
    if data_dir and (launch := _ask_supervisor(data_dir)):
        return _load_embedded(flags, data_dir, launch)
    has_unit = os.path.exists(UNIT_FILE)
    if has_unit and not flags and {"ETCD_NAME", "ETCD_CONFIG_FILE"}.isdisjoint(os.environ):
        return _load_file(flags, UNIT_FILE)
    if data_dir and len(given.values) == 1:
        if Path(data_dir, SERVE_FOLDER).is_dir():
            raise ConfigError([f"no program serves {data_dir}. Start one that does, and try again"])
        if not os.path.exists(data_dir):
            raise ConfigError([f"{data_dir} does not exist. Give the directory of a member"])
    ignored = f"{UNIT_FILE} is ignored, because there are other settings. Give it in --env-file"
    notes = [ignored] if has_unit else []
    try:
        config = load(flags, os.environ)
    except ConfigError as error:
        raise ConfigError(error.errors, [*error.notes, *notes]) from None
    return replace(config, notes=(*config.notes, *notes))


def _load_file(flags: Sequence[str], path: str) -> NodeConfig:
    text = Path(path).read_text(encoding="utf-8-sig").replace("\\\n", "")
    lines = re.findall(
        rf"""(?m)^\s*(?:export )?(ETCD_\w+|{VARIABLE})[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", text
    )
    if not lines:
        raise ConfigError([f"{path} has no line such as ETCD_NAME=n1"])
    return load(flags, {**os.environ, **{name: value for name, _, value in lines}})


def _ask_supervisor(data_dir: str) -> dict[str, Any] | None:
    """Return the `esker.process.control.Launch` of the directory's member, if it has one."""
    with (
        suppress(FileNotFoundError, ConnectionError),
        socket.socket(socket.AF_UNIX) as connection,
        short_path(Path(data_dir, SERVE_FOLDER, CONTROL)) as path,
    ):
        connection.settimeout(_SUPERVISOR_SECONDS)
        connection.connect(path)
        connection.sendall(b"null\n")
        with connection.makefile("rb") as lines:
            launch: dict[str, Any] | None = json.loads(lines.readline() or "{}").get("launch")
            return launch
    return None


def _load_embedded(flags: Sequence[str], data_dir: str, launch: dict[str, Any]) -> NodeConfig:
    """The member's relative paths start at its program's working directory."""
    own = [f"--{name}={value}" for name, value in launch["flags"].items()]
    arguments = [*own, *flags, f"--data-dir={os.path.abspath(data_dir)}"]
    with chdir(launch["cwd"] if os.path.isdir(launch["cwd"]) else "/"):
        config = load(arguments, {**launch["environment"], "_ESKER_EMBEDDED": "1"})
        paths: dict[str, Any] = {
            field.name: os.path.abspath(path)
            for field in fields(config)
            if field.name.endswith(("_file", "_dir")) and (path := getattr(config, field.name))
        }
    return replace(config, **paths)
