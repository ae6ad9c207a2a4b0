"""The flags of every command, and the functions that all commands share.

As in etcdctl, flags may stand anywhere: `eskerctl -w json get a` means the same as `eskerctl get a
-w json`. A boolean flag may be written as `--prefix=false`. Each setting comes from its flag, else
from the environment variable `ESKERCTL_*`, else from `ETCDCTL_*`.
"""

from __future__ import annotations

import getpass
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any, NoReturn
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from esker.ctl.client import Client, Settings
from esker.ctl.discovery import discovered, system_servers
from esker.ctl.tls import Files
from esker.node.config.values import exact_duration_ms

ERROR, BAD_CONNECTION, BAD_INPUT, BAD_FEATURE = 1, 2, 3, 4
INTERRUPTED, IO_ERROR, BAD_ARGUMENTS = 5, 6, 128
"""The exit codes of etcdctl."""

SIGNALED = 130
"""The exit code of a command that runs until Ctrl-C. A process that SIGINT has ended has the
same exit code.
"""

FORMATS = ("simple", "table", "json", "fields", "protobuf")
_KEY = "eskerctl"

WORDS = click.argument("words", nargs=-1)
"""The arguments of a command. Each command checks their number itself, so that its error has the
text of etcdctl.
"""


class Failure(click.ClickException):
    """Raised to end the command with a message on stderr and an exit code."""

    def __init__(self, message: str, exit_code: int = ERROR) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc]


def fail(message: str, exit_code: int = ERROR) -> NoReturn:
    raise Failure(message, exit_code)


def no_words(words: Sequence[str], complaint: str) -> None:
    """End the command with the error `complaint` if it has arguments."""
    if words:
        fail(complaint, BAD_ARGUMENTS)


def only_word(words: Sequence[str], complaint: str) -> str:
    """Return the single argument of a command, or end the command with the error `complaint`."""
    if len(words) != 1:
        fail(complaint, BAD_ARGUMENTS)
    return words[0]


class Duration(click.ParamType):  # type: ignore[type-arg, unused-ignore]
    """Seconds, written in Go's form: `5s`, `1m30s`, `200ms`."""

    name = "duration"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        if isinstance(value, float):
            return value
        try:
            seconds = exact_duration_ms(value[1:] if value[:1] in "+-" else value) / 1e3
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return -seconds if value[0] == "-" else seconds


def _keep(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Store the value of a global flag, which may stand anywhere on the line. If the flag is
    repeated, its last value is used, except for lists, which are joined.
    """
    assert param.name is not None
    if ctx.get_parameter_source(param.name) is not ParameterSource.DEFAULT:
        given = ctx.meta.setdefault(_KEY, {})
        if param.multiple:
            value = ",".join([*filter(None, [given.get(param.name)]), *value])
        given[param.name] = value


def _global(*names: str, **attributes: Any) -> click.Option:
    return click.Option(names, expose_value=False, callback=_keep, **attributes)


def global_options() -> list[click.Parameter]:
    return [
        _global(
            "--endpoints",
            multiple=True,
            help="addresses of members, comma-separated [127.0.0.1:2379]",
        ),
        _global("-d", "--discovery-srv", help="domain whose SRV records name the members"),
        _global("--discovery-srv-name", help="suffix of the names of these records"),
        _global(
            "--insecure-discovery/--no-insecure-discovery",
            help="=false ignores found members without TLS [true]",
        ),
        _global("-w", "--write-out", help=f"{', '.join(FORMATS)} [simple]"),
        _global("--hex", is_flag=True, help="print bytes as hexadecimal numbers"),
        _global("--command-timeout", type=Duration(), help="time limit of a command [5s]"),
        _global("--dial-timeout", type=Duration(), help="time limit for a connection [2s]"),
        _global("--keepalive-time", type=Duration(), help="probe a silent connection after [2s]"),
        _global(
            "--keepalive-timeout", type=Duration(), help="close it without an answer after [6s]"
        ),
        _global("--cacert", help="CA that must have signed the servers' certificates"),
        _global("--cert", help="client certificate"),
        _global("--key", help="key of --cert"),
        _global("--insecure-skip-tls-verify", is_flag=True, help="trust any server (tests only)"),
        _global(
            "--insecure-transport/--no-insecure-transport",
            help="=false uses TLS for endpoints without http:// [true]",
        ),
        _global("--user", help="name[:password]"),
        _global("--password", help="password of --user"),
        _global("--debug", is_flag=True, help="print all settings"),
    ]


class _WithGlobals:
    """Adds the global flags, and the form `--flag=true`, to a command."""

    def parse_args(self: Any, ctx: click.Context, args: list[str]) -> list[str]:
        known = {option.name for option in self.params}
        self.params += [option for option in global_options() if option.name not in known]
        flags = {
            name: option.secondary_opts
            for option in self.params
            if isinstance(option, click.Option) and option.is_flag
            for name in option.opts
        }
        rest: list[str] = super().parse_args(ctx, _plain_booleans(args, flags))  # type: ignore[misc]
        return rest


def _plain_booleans(args: Sequence[str], flags: Mapping[str, Sequence[str]]) -> list[str]:
    """Replace `--flag=true` by `--flag`, and `--flag=false` by the opposite flag or by nothing.

    `flags` maps each flag without a value to the names of its opposite.
    """
    plain: list[str] = []
    for position, argument in enumerate(args):
        if argument == "--":
            return plain + list(args[position:])
        name, _, value = argument.partition("=")
        if name in flags and value.lower() in ("true", "1", "t"):
            plain.append(name)
        elif name in flags and value.lower() in ("false", "0", "f"):
            plain += flags[name][:1]
        elif name in flags and "=" in argument:
            raise click.UsageError(f"{name} must be true or false, not {value!r}")
        else:
            plain.append(argument)
    return plain


class Command(_WithGlobals, click.Command):
    pass


class Group(_WithGlobals, click.Group):
    """Finds a command also by the beginning of its name, if no other command begins so."""

    command_class = Command
    group_class = type

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        exact = super().get_command(ctx, cmd_name)
        # A command may have several names.
        found = {id(one): one for name, one in self.commands.items() if name.startswith(cmd_name)}
        return exact or (found.popitem()[1] if len(found) == 1 else None)


def setting(name: str, default: Any) -> Any:
    """Return the value of a global flag: from the command line, else from the environment, else
    `default`.
    """
    given = click.get_current_context().meta.get(_KEY, {})
    if name in given:
        return given[name]
    variable, text = _variable(name)
    return _converted(variable, text, default) if text else default


def from_environment(name: str) -> str:
    """Return a setting that has no flag, or an empty text if it is not set."""
    return _variable(name)[1]


def _variable(name: str) -> tuple[str, str]:
    """Return the name of the environment variable that holds a setting, and its value. Both are
    empty if there is no such variable.
    """
    names = [prefix + name.upper() for prefix in ("ESKERCTL_", "ETCDCTL_")]
    return next(((one, os.environ[one]) for one in names if os.environ.get(one)), ("", ""))


def _converted(variable: str, text: str, default: Any) -> Any:
    if isinstance(default, bool):
        return text.lower() in ("true", "1", "t")
    if isinstance(default, float):
        try:
            return Duration().convert(text, None, None)
        except click.UsageError as error:
            fail(f"{variable}: {error.message}", BAD_ARGUMENTS)
    return text


def is_set(name: str) -> bool:
    """Return whether a global flag was given on the command line or in the environment."""
    marker = object()
    return setting(name, marker) is not marker


def write_format() -> str:
    """Return the output format that the user has chosen."""
    chosen: str = setting("write_out", "simple")
    if chosen not in FORMATS:
        fail("unsupported output format", BAD_FEATURE)
    return chosen


def endpoint_of(word: str) -> str:
    """Check the form of an endpoint, and return it unchanged."""
    try:
        parts = urlsplit(word if "://" in word else f"//{word}")
        good = parts.netloc and parts.scheme in ("", "http", "https") and parts.port != 0
    except ValueError:
        good = False
    if not good:
        fail(f"{word!r} is not an endpoint such as 127.0.0.1:2379 or [::1]:2379", BAD_ARGUMENTS)
    return word


def endpoints_of(text: str) -> tuple[str, ...]:
    """Return the endpoints in a comma-separated list. An empty item, such as after a comma at the
    end, is ignored.
    """
    found = tuple(endpoint_of(item) for item in map(str.strip, text.split(",")) if item)
    if not found:
        fail("no available endpoints", BAD_CONNECTION)
    return found


def _discovered() -> tuple[str, ...]:
    """Return the endpoints that the DNS names, if the user has given a domain."""
    domain: str = setting("discovery_srv", "")
    if not domain:
        return ()
    found = discovered(domain, setting("discovery_srv_name", ""), system_servers())
    if setting("insecure_discovery", True):
        return tuple(found)
    return tuple(url for url in found if url.startswith("https:"))


def _files() -> Files:
    """Return the files for TLS. An empty name is refused, because it is often the value of an
    unset variable, and the connection would fail later without a hint at the flag.
    """
    found = Files(*(setting(name, "") for name in ("cacert", "cert", "key")))
    for name, path in zip(("cacert", "cert", "key"), found, strict=True):
        if is_set(name) and not path:
            fail(f"empty string is passed to --{name} option", BAD_ARGUMENTS)
    return found


def client(*, patient: bool = False, table: bool = True) -> Client:
    """Return a client with the settings of the flags. With `patient`, it has no deadline, unless
    --command-timeout sets a deadline.

    Without `table`, the command cannot show a table. An output format that the command does not
    have is refused here, before the command changes anything.
    """
    if write_format() == "table" and not table:
        fail("table not supported as output format", BAD_FEATURE)
    name, password = _credentials()
    settings = Settings(
        endpoints=_discovered() or endpoints_of(setting("endpoints", "127.0.0.1:2379")),
        command_seconds=setting("command_timeout", 5.0),
        dial_seconds=setting("dial_timeout", 2.0),
        keepalive_idle=setting("keepalive_time", 2.0),
        keepalive_seconds=setting("keepalive_timeout", 6.0),
        files=_files(),
        skip_verify=setting("insecure_skip_tls_verify", False),
        secure=not setting("insecure_transport", True),
        user=name,
        password=password,
    )
    if patient and not is_set("command_timeout"):
        settings = replace(settings, command_seconds=None)
    if setting("debug", False):
        click.echo(settings, err=True)
    return Client(settings)


def _credentials() -> tuple[str, str]:
    """Return the user name and the password. If the password is missing, ask for it on the
    terminal.
    """
    user: str = setting("user", "")
    if is_set("password"):
        return user, setting("password", "")
    name, colon, password = user.partition(":")
    if name and not colon:
        password = ask_password("Password: ")
    return name, password


def ask_password(prompt: str) -> str:
    """Read a password from the terminal without showing it."""
    if not sys.stdin.isatty():
        fail("there is no terminal to ask for a password", BAD_ARGUMENTS)
    return getpass.getpass(prompt)


def endless(command: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a command that runs until Ctrl-C, so that Ctrl-C is not reported as an error."""

    @wraps(command)
    def until_interrupted(*arguments: Any, **options: Any) -> Any:
        try:
            return command(*arguments, **options)
        except KeyboardInterrupt:
            raise click.exceptions.Exit(SIGNALED) from None

    return until_interrupted


def endpoints(client: Client, cluster: bool) -> list[str]:
    """Return the endpoints that a command must ask one by one. With `cluster`, these are the
    client URLs of all members.
    """
    if not cluster:
        return list(client.settings.endpoints)
    members = client.call("cluster/member/list", {}).get("members", [])
    found = [url for member in members for url in member.get("clientURLs", [])]
    return sorted(found)


def parse_int(
    text: str,
    complaint: str,
    *,
    base: int = 10,
    signed: bool = True,
    exit_code: int = BAD_ARGUMENTS,
) -> int:
    """Parse a number of 64 bits. `complaint` is the error text, in which `{}` stands for the
    reason.
    """
    function, lowest = ("ParseInt", -(1 << 63)) if signed else ("ParseUint", 0)
    try:
        number = int(text, base)
    except ValueError:
        problem = "invalid syntax"
    else:
        if lowest <= number < lowest + (1 << 64):
            return number
        problem = "invalid syntax" if number < 0 and not signed else "value out of range"
    fail(complaint.format(f'strconv.{function}: parsing "{text}": {problem}'), exit_code)
