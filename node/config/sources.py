"""The places from which flags get their values: the command line, the environment, and a file.

A value is looked for in this order: a flag (`--name n1`, `-name=n1`), the environment
(`ETCD_NAME`), the TOML file that `--config-file` names (`name = "n1"`), the default. So several
members can share a TOML file.

A file whose name does not end with `.toml` is etcd's own YAML file. It replaces all flags and
variables, as in etcd. An operator who moves from etcd may have a forgotten variable, which etcd has
always ignored. If esker used that variable, the member could start in another directory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from esker.node.config import values as flags
from esker.node.config.etcd_flags import UNUSED, canonical, is_boolean, settings_of

_SETTINGS_OF_TLS = {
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
        **{name: name for name in _SETTINGS_OF_TLS},
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        **{name: f"peer-{name}" for name in _SETTINGS_OF_TLS},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {
        "reuse-port": "socket-reuse-port",
        "reuse-address": "socket-reuse-address",
    },
}
"""The sections of etcd's YAML file: the flag that each setting stands for."""

_YAML_BOOLEANS = {
    **dict.fromkeys(("y", "yes", "on"), "true"),
    **dict.fromkeys(("n", "no", "off"), "false"),
}


class RawSettings:
    """The values that were given so far.

    - `values`: by the name of the flag (text, the place that it comes from).
    - `unused`: the same for the flags of `node.config.etcd_flags.UNUSED`.
    - `faults`: one sentence for each fault. `notes`: remarks for the operator.
    - `unread`: the fault of each flag whose text could not be read.
    """

    def __init__(self, readers: Mapping[str, Callable[[str], object]]) -> None:
        """`readers` has the function that reads the value of each flag."""
        self.readers = readers
        self.values: dict[str, tuple[str, str]] = {}
        self.unused: dict[str, tuple[str, str]] = {}
        self.faults: list[str] = []
        self.notes: list[str] = []
        self.unread: dict[str, str] = {}

    def knows(self, name: str) -> bool:
        name = canonical(name, self.readers)
        return name in self.readers or name in UNUSED or name in ("debug", "feature-gates")

    def offer(self, name: str, text: str, where: str) -> None:
        """Keep a value unless an earlier call has set this flag. An unknown name is a fault."""
        if not self.knows(name):
            self.faults.append(f"{where}: there is no flag --{name}")
            return
        try:
            for setting, value in settings_of(canonical(name, self.readers), text):
                known = self.values if setting in self.readers else self.unused
                known.setdefault(setting, (value, where))
        except ValueError as error:
            self.faults.append(f"{where}: {error}")

    def parse(self) -> dict[str, object]:
        """Return the values by flag name, and note a fault for each that cannot be read.

        If an empty text is not a valid value of a flag, it means the default. Operators copy such
        empty values from `etcd --help`.
        """
        parsed = {}
        for name, (text, where) in self.values.items():
            try:
                parsed[name] = self.readers[name](text)
            except ValueError as error:
                if text:
                    self.unread[name] = f"{where}: {error}"
        return parsed


def read_arguments(given: RawSettings, arguments: Sequence[str]) -> None:
    """Read the flags of the command line. The last one of repeated flags counts, as in etcd."""
    rest = list(arguments)
    last: dict[str, tuple[str, str]] = {}
    while rest:
        argument = rest.pop(0)
        if not argument.startswith("-") or argument.strip("-") == "":
            given.faults.append(f"{argument!r} is not a flag")
            continue
        name, equals, text = argument[2 if argument.startswith("--") else 1 :].partition("=")
        if not equals:
            text = _following(given, name, rest)
        last[canonical(name, given.readers)] = (text, f"--{name}")
    for name, (text, where) in last.items():
        given.offer(name, text, where)


def _following(given: RawSettings, name: str, rest: list[str]) -> str:
    """Return the value after a flag without `=`. A boolean flag may stand without a value."""
    if is_boolean(name, given.readers):
        return rest.pop(0) if rest and rest[0] in flags.BOOLEANS else "true"
    if not given.knows(name):
        # The unknown flag is refused by name. Its value must not become a second fault.
        return rest.pop(0) if rest and not rest[0].startswith("-") else ""
    if not rest:
        given.faults.append(f"--{name}: needs a value")
        return ""
    return rest.pop(0)


def read_environment(given: RawSettings, environment: Mapping[str, str]) -> None:
    """Read the variables `ETCD_*`. Empty ones do not count, and unknown ones are only noted.

    Kubernetes sets variables such as ETCD_PORT in every container if a service is named etcd.
    """
    for variable in sorted(environment):
        if not variable.startswith("ETCD_") or not environment[variable]:
            continue
        name = variable.removeprefix("ETCD_").lower().replace("_", "-")
        if given.knows(name):
            given.offer(name, environment[variable], variable)
        else:
            given.notes.append(f"environment variable {variable} is not a flag of etcd: ignored")


def read_toml(given: RawSettings, path: str) -> None:
    """Read a TOML file whose keys are flag names. A list of strings is a comma-separated value."""
    # Most members have no such file, and need not wait for this import when they start.
    import tomllib

    try:
        with open(path, "rb") as file:
            table = tomllib.load(file)
    except OSError as error:
        given.faults.append(f"config-file: cannot read {path}: {error.strerror}")
        return
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        given.faults.append(f"config-file: {path} is not TOML: {error}")
        return
    for key, value in table.items():
        where = f"{path}: {key}"
        match value:
            case bool():
                given.offer(key, str(value).lower(), where)
            case str() | int():
                given.offer(key, str(value), where)
            case list() if all(isinstance(item, str) for item in value):
                given.offer(key, ",".join(value), where)
            case _:
                given.faults.append(
                    f"{where}: expected text, a whole number, a boolean or a list of text"
                )


def read_yaml(given: RawSettings, path: str) -> None:
    """Read etcd's YAML file. Its keys are flag names and SECTIONS.

    etcd ignores keys that it does not know, so they are only noted.
    """
    import yaml

    try:
        with open(path, encoding="utf-8") as file:
            # This loader returns each value as it is written. The flag decides what it means.
            table = yaml.load(file, Loader=yaml.BaseLoader)
    except OSError as error:
        given.faults.append(f"config-file: cannot read {path}: {error.strerror}")
        return
    except (yaml.YAMLError, UnicodeDecodeError) as error:
        reason = " ".join(str(error).split())
        given.faults.append(
            f"config-file: {path} is not YAML (the name of a TOML file must end in .toml): {reason}"
        )
        return
    if not isinstance(table, dict):
        if table:
            given.faults.append(f"config-file: {path} has no settings of the form `name: value`")
        return
    for key, value in table.items():
        where = f"{path}: {key}"
        if key in SECTIONS and isinstance(value, dict):
            for part, text in value.items():
                name = SECTIONS[key].get(part, f"{key}.{part}")
                _offer_yaml(given, name, text, f"{where}: {part}")
        elif key == "discovery-config" and value:
            given.offer("discovery-endpoints", str(value), where)
        else:
            _offer_yaml(given, key, value, where)


def _offer_yaml(given: RawSettings, name: str, value: object, where: str) -> None:
    """Offer a value of a YAML file. An empty value stands for the default."""
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        value = ",".join(value)
    if value in ("", "null", "~"):
        return
    if not given.knows(name):
        given.notes.append(f"{where} is not a setting of etcd: ignored")
    elif not isinstance(value, str):
        given.faults.append(f"{where}: expected a value or a list of values")
    elif is_boolean(name, given.readers):
        given.offer(name, _YAML_BOOLEANS.get(value.lower(), value), where)
    elif given.readers.get(canonical(name, given.readers)) is flags.duration_ms:
        # etcd reads a duration in this file as a number of nanoseconds.
        given.offer(name, f"{value}ns" if value.isdecimal() else value, where)
    else:
        given.offer(name, value, where)
