"""Builds a validated NodeConfig from the flags, the environment and the config file."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from esker.node.config.etcd_flags import UNUSED
from esker.node.config.settings import LOCAL_CLIENT, LOCAL_PEER, NodeConfig
from esker.node.config.sources import (
    RawSettings,
    read_arguments,
    read_environment,
    read_toml,
    read_yaml,
)
from esker.node.config.validate import find_errors, find_warnings
from esker.protocol.secret import find_secrets


class ConfigError(Exception):
    """The configuration is invalid. `errors` has one message per problem, and `notes` one per
    setting that was ignored, which may be the cause.
    """

    def __init__(self, errors: Sequence[str], notes: Sequence[str] = ()) -> None:
        super().__init__("\n".join([*errors, *notes]))
        self.errors = list(errors)
        self.notes = list(notes)


def load(arguments: Sequence[str], environment: Mapping[str, str]) -> NodeConfig:
    """Load the configuration. `arguments` excludes the program name. Raises one ConfigError that
    lists every problem.
    """
    raw = RawSettings()
    read_arguments(raw, arguments)
    read_environment(raw, environment)
    path, _ = raw.values.get("config-file", ("", ""))
    if path.lower().endswith(".toml"):
        read_toml(raw, path)
    elif path:
        return _build(_from_yaml(raw, path), environment)
    listen_urls, _ = raw.values.get("listen-client-urls", (LOCAL_CLIENT[0], ""))
    if listen_urls != LOCAL_CLIENT[0] and "advertise-client-urls" not in raw.values:
        raw.errors.append("--advertise-client-urls is required when --listen-client-urls is set")
    return _build(raw, environment)


def _from_yaml(others: RawSettings, path: str) -> RawSettings:
    """Read an etcd YAML file, which replaces `others` entirely."""
    raw = RawSettings()
    raw.errors.extend(others.errors)
    replaced = {where for _, where in (*others.values.values(), *others.unused.values())}
    if rest := sorted(replaced - {"--config-file", "ETCD_CONFIG_FILE"}):
        raw.notes.append(f"ignored because {path} replaces them: {', '.join(rest)}")
    read_yaml(raw, path)
    return raw


def _build(raw: RawSettings, environment: Mapping[str, str]) -> NodeConfig:
    """Parse the values, fill in defaults and validate. Raises ConfigError."""
    parsed = raw.parse()
    settings: dict[str, Any] = {name.replace("-", "_"): value for name, value in parsed.items()}
    name = settings.get("name", "default")
    settings["data_dir"] = settings.get("data_dir") or _default_data_dir(name)
    settings["has_initial_cluster"] = "initial_cluster" in settings
    settings.setdefault(
        "initial_cluster", {name: settings.get("initial_advertise_peer_urls", LOCAL_PEER)}
    )
    config = NodeConfig(**settings, is_embedded="_ESKER_EMBEDDED" in environment)
    try:
        config = _with_secrets(config, find_secrets(config.secret_file, environment))
    except ValueError as error:
        raw.errors.append(str(error))
    if config.has_data:
        raw.unparsable.pop("initial-cluster", None)
    # An unparsable flag is already reported. Do not also complain about the default in its place.
    conflicts = [
        message
        for message in find_errors(config)
        if not any(f"--{flag}" in message for flag in raw.unparsable)
    ]
    notes, unsupported = _check_unused(raw, has_data=config.has_data)
    if errors := [*raw.errors, *raw.unparsable.values(), *unsupported, *conflicts]:
        raise ConfigError(errors, raw.notes)
    return replace(config, notes=(*raw.notes, *find_warnings(config), *notes))


def _with_secrets(config: NodeConfig, secrets: tuple[str, ...]) -> NodeConfig:
    """Peer URLs keep their scheme, so that the member list need not change; see `TlsSockets`."""
    if not secrets:
        return config
    lists = "listen_client_urls", "listen_client_http_urls", "advertise_client_urls"
    secured: dict[str, Any] = {
        name: tuple(dict.fromkeys(re.sub("^http:", "https:", url) for url in getattr(config, name)))
        for name in lists
    }
    return replace(config, secrets=secrets, **secured)


def _default_data_dir(name: str) -> str:
    """With etcd's flags and no --data-dir, a member must not start empty beside etcd's data."""
    candidates = f"{name}.esker", f"{name}.etcd"
    return next(filter(os.path.isdir, candidates), candidates[0])


def _check_unused(raw: RawSettings, *, has_data: bool) -> tuple[list[str], list[str]]:
    """Return warnings for ignored etcd flags, and errors for values that are unsafe to ignore."""
    notes, errors = [], []
    for name, (text, where) in raw.unused.items():
        flag = UNUSED[name]
        if flag.accepted is None or text in flag.accepted or (flag.first_start and has_data):
            notes.append(f"{where} has no effect: {flag.reason}")
        else:
            errors.append(f"{where}: {text!r} is not supported: {flag.reason}")
    return notes, errors
