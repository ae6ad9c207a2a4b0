"""Global flags, and the functions that all commands share.

As in etcdctl, flags may appear anywhere (`eskerctl -w json get a` equals `eskerctl get a -w json`)
and booleans accept `--prefix=false`. A flag takes precedence over `ESKERCTL_*`, which takes
precedence over `ETCDCTL_*`.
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

from esker.ctl.client import Client, Limits, Settings
from esker.ctl.discovery import discover
from esker.ctl.tls import Files
from esker.node.config.values import exact_duration_ms

ERROR, BAD_CONNECTION, BAD_INPUT, BAD_FEATURE = 1, 2, 3, 4
INTERRUPTED, IO_ERROR, BAD_ARGUMENTS = 5, 6, 128
"""etcdctl's exit codes."""

SIGNALED = 130
"""The exit code after Ctrl-C, the same as for a process killed by SIGINT."""

FORMATS = ("simple", "table", "json", "fields", "protobuf")
_KEY = "eskerctl"
_BYTES: Any = click.IntRange(0)

ARGS = click.argument("args", nargs=-1)
"""Positional arguments. Each command checks the count itself, to report etcdctl's error text."""


class Failure(click.ClickException):
    """Ends the command with a message on stderr and an exit code."""

    def __init__(self, message: str, exit_code: int = ERROR) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc]


def fail(message: str, exit_code: int = ERROR) -> NoReturn:
    raise Failure(message, exit_code)


def require_no_args(args: Sequence[str], message: str) -> None:
    """Fail with `message` if there are any arguments."""
    if args:
        fail(message, BAD_ARGUMENTS)


def single_arg(args: Sequence[str], message: str) -> str:
    """Return the only argument, or fail with `message`."""
    if len(args) != 1:
        fail(message, BAD_ARGUMENTS)
    return args[0]


class Duration(click.ParamType):  # type: ignore[type-arg, unused-ignore]
    """A Go-style duration such as `5s`, `1m30s` or `200ms`, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        if isinstance(value, float):
            return value
        try:
            seconds = exact_duration_ms(value[1:] if value[:1] in "+-" else value) / 1e3
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return -seconds if value[0] == "-" else seconds


def _store_global(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Record a global flag. If it is repeated, lists are joined; otherwise the last value wins."""
    assert param.name is not None
    if ctx.get_parameter_source(param.name) is not ParameterSource.DEFAULT:
        given = ctx.meta.setdefault(_KEY, {})
        if param.multiple:
            value = ",".join([*filter(None, [given.get(param.name)]), *value])
        given[param.name] = value


def _global(*names: str, **attributes: Any) -> click.Option:
    return click.Option(names, expose_value=False, callback=_store_global, **attributes)


def global_options() -> list[click.Parameter]:
    return [
        _global(
            "--endpoints",
            multiple=True,
            help="comma-separated member addresses [127.0.0.1:2379]",
        ),
        _global("-d", "--discovery-srv", help="domain to query for the members' SRV records"),
        _global("--discovery-srv-name", help="suffix of the SRV service name"),
        _global(
            "--insecure-discovery/--no-insecure-discovery",
            help="=false ignores discovered members without TLS [true]",
        ),
        _global("-w", "--write-out", help=f"{', '.join(FORMATS)} [simple]"),
        _global("--hex", is_flag=True, help="print keys and values in hexadecimal"),
        _global("--command-timeout", type=Duration(), help="timeout for a command [5s]"),
        _global("--dial-timeout", type=Duration(), help="timeout for connecting [2s]"),
        _global("--keepalive-time", type=Duration(), help="idle time before keep-alives [2s]"),
        _global("--keepalive-timeout", type=Duration(), help="timeout for keep-alives [6s]"),
        _global("--cacert", help="CA bundle to verify server certificates"),
        _global("--cert", help="client certificate"),
        _global("--key", help="private key for --cert"),
        _global("--insecure-skip-tls-verify", is_flag=True, help="trust any server (tests only)"),
        _global(
            "--insecure-transport/--no-insecure-transport",
            help="=false uses TLS for endpoints without http:// [true]",
        ),
        _global("--user", help="name[:password]"),
        _global("--password", help="password for --user"),
        _global("--auth-jwt-token", help="token to send instead of logging in with --user"),
        _global("--max-request-bytes", type=_BYTES, help="largest request to send [no limit]"),
        _global("--max-recv-bytes", type=_BYTES, help="largest response to accept [no limit]"),
        _global("--debug", is_flag=True, help="print all settings"),
    ]


class _WithGlobals:
    """Adds the global flags and the `--flag=true` syntax to a command."""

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
    """Rewrite `--flag=true` as `--flag`, and `--flag=false` as its negation, if it has one.

    `flags` maps each boolean flag to the names of its negation.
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
    """A command group that also accepts any unambiguous prefix of a command name."""

    command_class = Command
    group_class = type

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        exact = super().get_command(ctx, cmd_name)
        # Deduplicate aliases.
        found = {id(one): one for name, one in self.commands.items() if name.startswith(cmd_name)}
        return exact or (found.popitem()[1] if len(found) == 1 else None)


def setting(name: str, default: Any) -> Any:
    """Return a global flag's value from the command line, the environment or `default`."""
    given = click.get_current_context().meta.get(_KEY, {})
    if name in given:
        return given[name]
    variable, text = _variable(name)
    return _parse_variable(variable, text, default) if text else default


def from_environment(name: str) -> str:
    """Return an environment-only setting, or an empty string if it is unset."""
    return _variable(name)[1]


def _variable(name: str) -> tuple[str, str]:
    """Return the name and value of a setting's environment variable; both empty if unset."""
    names = [prefix + name.upper() for prefix in ("ESKERCTL_", "ETCDCTL_")]
    return next(((one, os.environ[one]) for one in names if os.environ.get(one)), ("", ""))


def _parse_variable(variable: str, text: str, default: Any) -> Any:
    if isinstance(default, bool):
        return text.lower() in ("true", "1", "t")
    if isinstance(default, float | int):
        try:
            return (Duration() if isinstance(default, float) else _BYTES).convert(text, None, None)
        except click.UsageError as error:
            fail(f"{variable}: {error.message}", BAD_ARGUMENTS)
    return text


def is_set(name: str) -> bool:
    """Return whether a global flag was given on the command line or in the environment."""
    marker = object()
    return setting(name, marker) is not marker


def connection_flags() -> list[str]:
    """Return the flags of this command line that select the cluster and the user, without the
    password. A command that is suggested to the user needs them to reach the same cluster.
    """
    given = click.get_current_context().meta.get(_KEY, {})
    names = ("endpoints", "discovery_srv", "discovery_srv_name", "cacert", "cert", "key")
    switches = ("insecure_discovery", "insecure_transport", "insecure_skip_tls_verify")
    values = {name: given[name] for name in names if name in given}
    values |= {name: str(given[name]).lower() for name in switches if name in given}
    if "user" in given:
        values["user"] = given["user"].partition(":")[0]
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]


def write_format() -> str:
    """Return the selected output format."""
    chosen: str = setting("write_out", "simple")
    if chosen not in FORMATS:
        fail("unsupported output format", BAD_FEATURE)
    return chosen


def take_format(name: str) -> bool:
    """Return whether a format that only the calling command prints was selected. If so, the code
    that it shares with other commands sees the default format from now on.
    """
    if setting("write_out", "simple") != name:
        return False
    click.get_current_context().meta.setdefault(_KEY, {})["write_out"] = "simple"
    return True


def check_endpoint(arg: str) -> str:
    """Validate an endpoint and return it unchanged."""
    try:
        parts = urlsplit(arg if "://" in arg else f"//{arg}")
        valid = parts.netloc and parts.scheme in ("", "http", "https") and parts.port != 0
    except ValueError:
        valid = False
    if not valid:
        fail(f"{arg!r} is not an endpoint such as 127.0.0.1:2379 or [::1]:2379", BAD_ARGUMENTS)
    return arg


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of endpoints, ignoring empty items."""
    found = tuple(check_endpoint(item) for item in map(str.strip, text.split(",")) if item)
    if not found:
        fail("no available endpoints", BAD_CONNECTION)
    return found


def _discovered() -> tuple[str, ...]:
    """Return the endpoints from DNS SRV discovery, if a domain was given."""
    domain: str = setting("discovery_srv", "")
    if not domain:
        return ()
    found = discover(domain, setting("discovery_srv_name", ""))
    if setting("insecure_discovery", True):
        return tuple(found)
    return tuple(url for url in found if url.startswith("https:"))


def _files() -> Files:
    """Return the TLS files. An empty path is rejected: it usually comes from an unset shell
    variable, and the connection would otherwise fail later with no hint about the flag.
    """
    found = Files(*(setting(name, "") for name in ("cacert", "cert", "key")))
    for name, path in zip(("cacert", "cert", "key"), found, strict=True):
        if is_set(name) and not path:
            fail(f"empty string is passed to --{name} option", BAD_ARGUMENTS)
    return found


def new_client(*, no_deadline: bool = False, table: bool = True) -> Client:
    """Build a client from the global flags.

    With `no_deadline`, requests time out only if --command-timeout is given. Pass `table=False` if
    the command cannot print a table, so that `-w table` is rejected before anything is changed.
    """
    if write_format() == "table" and not table:
        fail("table not supported as output format", BAD_FEATURE)
    token: str = setting("auth_jwt_token", "").strip()
    if not (token.isascii() and token.isprintable()):
        fail("--auth-jwt-token must be one line of ASCII characters", BAD_ARGUMENTS)
    name, password = ("", "") if token else _credentials()
    settings = Settings(
        endpoints=_discovered() or parse_endpoints(setting("endpoints", "127.0.0.1:2379")),
        command_seconds=setting("command_timeout", 5.0),
        dial_seconds=setting("dial_timeout", 2.0),
        keepalive_idle=setting("keepalive_time", 2.0),
        keepalive_seconds=setting("keepalive_timeout", 6.0),
        files=_files(),
        skip_verify=setting("insecure_skip_tls_verify", False),
        secure=not setting("insecure_transport", True),
        user=name,
        password=password,
        token=token,
        limits=Limits(setting("max_request_bytes", 0), setting("max_recv_bytes", 0)),
    )
    if no_deadline and not is_set("command_timeout"):
        settings = replace(settings, command_seconds=None)
    if setting("debug", False):
        click.echo(settings, err=True)
    return Client(settings)


def _credentials() -> tuple[str, str]:
    """Return the user name and password, prompting for the password if it is missing."""
    user: str = setting("user", "")
    if is_set("password"):
        return user, setting("password", "")
    name, colon, password = user.partition(":")
    if name and not colon:
        password = prompt_password("Password: ")
    return name, password


def prompt_password(prompt: str) -> str:
    """Read a password from the terminal without echo."""
    if not sys.stdin.isatty():
        fail("cannot prompt for a password: standard input is not a terminal", BAD_ARGUMENTS)
    return getpass.getpass(prompt)


def until_interrupted(command: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a command that runs until Ctrl-C, so that Ctrl-C is not reported as an error."""

    @wraps(command)
    def wrapper(*arguments: Any, **options: Any) -> Any:
        try:
            return command(*arguments, **options)
        except KeyboardInterrupt:
            raise click.exceptions.Exit(SIGNALED) from None

    return wrapper


def endpoints(client: Client, cluster: bool) -> list[str]:
    """Return the configured endpoints or, with `cluster`, the client URLs of all members."""
    if not cluster:
        return list(client.settings.endpoints)
    members = client.call("cluster/member/list", {}).get("members", [])
    found = [url for member in members for url in member.get("clientURLs", [])]
    return sorted(found)


def parse_int(
    text: str,
    message: str,
    *,
    base: int = 10,
    signed: bool = True,
    exit_code: int = BAD_ARGUMENTS,
) -> int:
    """Parse a 64-bit integer. On error, fail with `message`, where `{}` stands for the reason."""
    function, lowest = ("ParseInt", -(1 << 63)) if signed else ("ParseUint", 0)
    try:
        number = int(text, base)
    except ValueError:
        problem = "invalid syntax"
    else:
        if lowest <= number < lowest + (1 << 64):
            return number
        problem = "invalid syntax" if number < 0 and not signed else "value out of range"
    fail(message.format(f'strconv.{function}: parsing "{text}": {problem}'), exit_code)
