"""Collects raw flag values from the command line, the environment and a config file.

Precedence, highest first: a flag (`--name n1`, `-name=n1`), the environment (`ETCD_NAME`), the TOML
file named by `--config-file` (`name = "n1"`), the default. Several members can therefore share one
TOML file.

A file that does not end in `.toml` is an etcd YAML file. As in etcd, it replaces all flags and
variables: a host migrated from etcd may have a forgotten variable that etcd always ignored, and
honoring it could start the member in the wrong data directory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from esker.node.config import values
from esker.node.config.etcd_flags import UNUSED, canonical, expand, is_boolean
from esker.node.config.settings import READERS

_TLS_KEYS = {
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
}
SECTIONS = {
    "client-transport-security": {
        **{name: name for name in _TLS_KEYS},
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        **{name: f"peer-{name}" for name in _TLS_KEYS},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {
        "reuse-port": "socket-reuse-port",
        "reuse-address": "socket-reuse-address",
    },
}
"""The sections of etcd's YAML file, with the flag behind each key."""

_YAML_BOOLEANS = {
    **dict.fromkeys(("y", "yes", "on"), "true"),
    **dict.fromkeys(("n", "no", "off"), "false"),
}


class RawSettings:
    """The unparsed values collected so far.

    - `values`: (value, where it was set) by flag name.
    - `unused`: the same for the flags in `etcd_flags.UNUSED`.
    - `errors`, `notes`: error messages and warnings for the operator.
    - `unparsable`: the error message for each flag whose value failed to parse.
    """

    def __init__(self) -> None:
        self.values: dict[str, tuple[str, str]] = {}
        self.unused: dict[str, tuple[str, str]] = {}
        self.errors: list[str] = []
        self.notes: list[str] = []
        self.unparsable: dict[str, str] = {}

    def knows(self, name: str) -> bool:
        name = canonical(name)
        return name in READERS or name in UNUSED or name in ("debug", "feature-gates")

    def offer(self, name: str, text: str, where: str) -> None:
        """Record a value unless the flag is already set. An unknown flag is an error."""
        if not self.knows(name):
            self.errors.append(f"{where}: unknown flag --{name}")
            return
        try:
            for setting, value in expand(canonical(name), text):
                known = self.values if setting in READERS else self.unused
                known.setdefault(setting, (value, where))
        except ValueError as error:
            self.errors.append(f"{where}: {error}")

    def parse(self) -> dict[str, object]:
        """Return the parsed values by flag name, and record the failures in `unparsable`.

        An empty value that does not parse means the default, because operators copy such values
        from `etcd --help`.
        """
        parsed = {}
        for name, (text, where) in self.values.items():
            try:
                parsed[name] = READERS[name](text)
            except values.Adjusted as warning:
                parsed[name] = warning.value
                self.notes.append(f"{where}: {warning}")
            except ValueError as error:
                if text:
                    self.unparsable[name] = f"{where}: {error}"
        return parsed


def read_arguments(raw: RawSettings, arguments: Sequence[str]) -> None:
    """Read the command line. If a flag is repeated, the last one wins, as in etcd."""
    rest = list(arguments)
    last: dict[str, tuple[str, str]] = {}
    while rest:
        argument = rest.pop(0)
        if not argument.startswith("-") or argument.strip("-") == "":
            raw.errors.append(f"{argument!r} is not a flag")
            continue
        name, equals, text = argument[2 if argument.startswith("--") else 1 :].partition("=")
        if not equals:
            text = _take_value(raw, name, rest)
        last[canonical(name)] = (text, f"--{name}")
    for name, (text, where) in last.items():
        raw.offer(name, text, where)


def _take_value(raw: RawSettings, name: str, rest: list[str]) -> str:
    """Consume the value of a flag that has no `=`. For a boolean flag it is optional."""
    if is_boolean(name):
        return rest.pop(0) if rest and rest[0] in values.BOOLEANS else "true"
    if not raw.knows(name):
        # The unknown flag is reported already. Skip its value to avoid a second error.
        return rest.pop(0) if rest and not rest[0].startswith("-") else ""
    if not rest:
        raw.errors.append(f"--{name}: needs a value")
        return ""
    return rest.pop(0)


def read_environment(raw: RawSettings, environment: Mapping[str, str]) -> None:
    """Read the `ETCD_*` variables. Empty ones are skipped.

    Unknown ones only get a warning, because Kubernetes sets ETCD_PORT and others in every container
    when a Service is named etcd.
    """
    for variable in sorted(environment):
        if not variable.startswith("ETCD_") or not environment[variable]:
            continue
        name = variable.removeprefix("ETCD_").lower().replace("_", "-")
        if raw.knows(name):
            raw.offer(name, environment[variable], variable)
        else:
            raw.notes.append(f"ignoring unknown environment variable {variable}")


def read_toml(raw: RawSettings, path: str) -> None:
    """Read a TOML file whose keys are flag names. A list of strings is a comma-separated value."""
    # Imported here to keep startup fast: most members have no TOML file.
    import tomllib

    try:
        with open(path, encoding="utf-8-sig") as file:
            table = tomllib.loads(file.read())
    except OSError as error:
        raw.errors.append(f"config-file: cannot read {path}: {error.strerror}")
        return
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raw.errors.append(f"config-file: {path} is not valid TOML: {error}")
        return
    if all(value in ("", []) for value in table.values()):
        raw.errors.append(_no_settings(path, "name = value"))
    for key, value in table.items():
        where = f"{path}: {key}"
        match value:
            case bool():
                raw.offer(key, str(value).lower(), where)
            case str() | int():
                raw.offer(key, str(value), where)
            case list() if all(isinstance(item, str) for item in value):
                raw.offer(key, ",".join(value), where)
            case _:
                raw.errors.append(
                    f"{where}: expected a string, an integer, a boolean or a list of strings"
                )


def read_yaml(raw: RawSettings, path: str) -> None:
    """Read an etcd YAML file, whose keys are flag names and SECTIONS. Unknown keys only get a
    warning, because etcd ignores them. `raw` must have no values yet.
    """
    import yaml

    try:
        with open(path, "rb") as file:
            # BaseLoader keeps every scalar as a string, for the flag's own parser.
            table = yaml.load(file, Loader=yaml.BaseLoader)
    except OSError as error:
        raw.errors.append(f"config-file: cannot read {path}: {error.strerror}")
        return
    except yaml.YAMLError as error:
        reason = " ".join(str(error).split())
        raw.errors.append(
            f"config-file: {path} is not valid YAML (a TOML file must end in .toml): {reason}"
        )
        return
    for key, value in table.items() if isinstance(table, dict) else ():
        where = f"{path}: {key}"
        if key in SECTIONS and isinstance(value, dict):
            for part, text in value.items():
                name = SECTIONS[key].get(part, f"{key}.{part}")
                _offer_yaml(raw, name, text, f"{where}: {part}")
        elif key == "discovery-config" and value:
            raw.offer("discovery-endpoints", str(value), where)
        else:
            _offer_yaml(raw, key, value, where)
    if not (raw.values or raw.unused or raw.errors):
        raw.errors.append(_no_settings(path, "name: value"))


def _no_settings(path: str, form: str) -> str:
    """A template that rendered nothing would otherwise found a new, empty cluster."""
    return f"config-file: {path} has no settings of the form `{form}`"


def _offer_yaml(raw: RawSettings, name: str, value: object, where: str) -> None:
    """Record a value from a YAML file. An empty value means the default."""
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        value = ",".join(value)
    if value in ("", "null", "~"):
        return
    if not raw.knows(name):
        raw.notes.append(f"{where} is not an etcd setting and is ignored")
    elif not isinstance(value, str):
        raw.errors.append(f"{where}: expected a value or a list of values")
    elif is_boolean(name):
        raw.offer(name, _YAML_BOOLEANS.get(value.lower(), value), where)
    elif READERS.get(canonical(name)) is values.duration_ms:
        # In the YAML file, etcd reads a bare number as nanoseconds.
        raw.offer(name, f"{value}ns" if value.isdecimal() else value, where)
    else:
        raw.offer(name, value, where)
