"""Loading: reads the settings of a member from its flags, from the environment, and from the file
that they name, and checks them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from esker.node.config.etcd_flags import UNUSED
from esker.node.config.settings import LOCAL_CLIENT, LOCAL_PEER, READERS, NodeConfig
from esker.node.config.sources import (
    RawSettings,
    read_arguments,
    read_environment,
    read_toml,
    read_yaml,
)
from esker.node.config.validate import find_errors, find_warnings


class ConfigError(Exception):
    """The settings are wrong. `faults` has one sentence for each fault."""

    def __init__(self, faults: Sequence[str]) -> None:
        super().__init__("\n".join(faults))
        self.faults = list(faults)


def load(arguments: Sequence[str], environment: Mapping[str, str]) -> NodeConfig:
    """Return the settings, from the flags (without the name of the program), the environment, and
    the file that they name. Raises ConfigError, which has all faults at once.
    """
    given = RawSettings(READERS)
    read_arguments(given, arguments)
    read_environment(given, environment)
    path, _ = given.values.get("config-file", ("", ""))
    if path.endswith(".toml"):
        read_toml(given, path)
    elif path:
        return _build(_from_yaml(given, path))
    listened, _ = given.values.get("listen-client-urls", (LOCAL_CLIENT[0], ""))
    if listened != LOCAL_CLIENT[0] and "advertise-client-urls" not in given.values:
        given.faults.append("--advertise-client-urls is required when --listen-client-urls is set")
    return _build(given)


def _from_yaml(others: RawSettings, path: str) -> RawSettings:
    """Return the settings of etcd's YAML file, which replaces the `others`."""
    given = RawSettings(READERS)
    given.faults.extend(others.faults)
    replaced = {where for _, where in (*others.values.values(), *others.unused.values())}
    if rest := sorted(replaced - {"--config-file", "ETCD_CONFIG_FILE"}):
        given.notes.append(f"no effect, because the file {path} replaces them: {', '.join(rest)}")
    read_yaml(given, path)
    return given


def _build(given: RawSettings) -> NodeConfig:
    """Return the settings, with defaults for those that were not given. Raises ConfigError."""
    parsed = given.parse()
    settings: dict[str, Any] = {name.replace("-", "_"): value for name, value in parsed.items()}
    name = settings.get("name", "default")
    settings["data_dir"] = settings.get("data_dir") or f"{name}.esker"
    settings.setdefault(
        "initial_cluster", {name: settings.get("initial_advertise_peer_urls", LOCAL_PEER)}
    )
    config = NodeConfig(**settings)
    if config.has_data:
        given.unread.pop("initial-cluster", None)
    # A value that could not be read is a fault already. The default in its place is none.
    unfit = [
        fault
        for fault in find_errors(config)
        if not any(f"--{flag}" in fault for flag in given.unread)
    ]
    notes, refused = _judge_unused(given, has_data=config.has_data)
    if faults := [*given.faults, *given.unread.values(), *refused, *unfit]:
        raise ConfigError(faults)
    return replace(config, notes=(*given.notes, *find_warnings(config), *notes))


def _judge_unused(given: RawSettings, *, has_data: bool) -> tuple[list[str], list[str]]:
    """Return remarks for the flags of etcd that are no settings of esker, and faults for the values
    that a member cannot ignore.
    """
    notes, faults = [], []
    for name, (text, where) in given.unused.items():
        flag = UNUSED[name]
        if flag.accepted is None or text in flag.accepted or (flag.first_start and has_data):
            notes.append(f"{where} has no effect: {flag.why}")
        else:
            faults.append(f"{where}: {text!r} is not possible: {flag.why}")
    return notes, faults
