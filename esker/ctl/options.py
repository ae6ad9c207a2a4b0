"""Global flags, and the functions that all commands share.

A flag takes precedence over `ESKERCTL_*`, which takes precedence over `ETCDCTL_*`.
Every command loads this module, so what only some flags need is imported on use.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

import click
from click.core import ParameterSource

from esker.client import (
    KeyClient,
    NoLeader,
    OutcomeUnknown,
    Unreachable,
    discover,
    op,
    settings,
)
from esker.client.blocking.key_client import BlockingKeyClient
from esker.protocol import secret

if TYPE_CHECKING:
    from esker.backup.moments import Moment
    from esker.client import BlockingClient

Keys = BlockingKeyClient[KeyClient]
Blocking = TypeVar("Blocking", bound=Keys)

ERROR, BAD_CONNECTION, BAD_INPUT, BAD_FEATURE = 1, 2, 3, 4
INTERRUPTED, IO_ERROR, BAD_ARGUMENTS = 5, 6, 128
"""etcdctl's exit codes."""

SIGNALED = 130
"""The exit code after Ctrl-C, the same as for a process killed by SIGINT."""

FORMATS = ("simple", "table", "json", "fields", "protobuf")
_KEY, _CLIENT = "eskerctl", "eskerctl.client"
_BYTES: Any = click.IntRange(0)

ARGS = click.argument("args", nargs=-1)
"""Positional arguments. Each command checks the count itself, to report etcdctl's error text."""
PREFIX = click.option("--prefix", is_flag=True, help="keys with this prefix")
FROM_KEY = click.option("--from-key", is_flag=True, help="keys greater than or equal to this one")
PREV_KV = click.option("--prev-kv", is_flag=True, help="also show the previous key-value pairs")
BACKUP = click.option(
    "--backup", metavar="DESTINATION", help="take revision times from this backup (for etcd)"
)


class Failure(click.ClickException):
    """Ends the command with a message on stderr and an exit code."""

    def __init__(self, message: str, exit_code: int = ERROR) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc]


def fail(message: str, exit_code: int = ERROR) -> NoReturn:
    raise Failure(message, exit_code)


def takes(*names: str, error: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Give a command its positional arguments under `names`. Any other count fails with `error`."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(command)
        def wrapper(args: Sequence[str], **options: Any) -> Any:
            if len(args) != len(names):
                fail(error, BAD_ARGUMENTS)
            return command(**dict(zip(names, args, strict=True)), **options)

        return ARGS(wrapper)

    return decorate


_SIZE = re.compile(r"(?P<number>\d{1,18}(\.\d{1,9})?) ?(?P<unit>([kmgt]i?)?b?)", re.ASCII | re.I)
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}


def parse_size(size: str) -> int:
    """Parse a size into bytes, or fail.

    >>> [parse_size(size) for size in ("4GiB", "4G", "4GB", "1.5 MiB", "7000000")]
    [4294967296, 4294967296, 4000000000, 1572864, 7000000]
    """
    found = _SIZE.fullmatch(size.strip())
    if found is None:
        fail(f"{size!r} is not a size such as 4GiB, 500MB or 4294967296", BAD_ARGUMENTS)
    unit = found["unit"].lower()
    base = 1000 if re.fullmatch("[kmgt]b", unit) else 1024
    return int(Decimal(found["number"]) * base ** _POWERS[unit[:1].replace("b", "")])


class Duration(click.ParamType):  # type: ignore[type-arg, unused-ignore]
    """A Go-style duration such as `5s`, `1m30s` or `200ms`, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        if isinstance(value, float):
            return value
        from esker.node.config.values import exact_duration_ms

        try:
            seconds = exact_duration_ms(value[1:] if value[:1] in "+-" else value) / 1e3
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return -seconds if value[0] == "-" else seconds


class MomentType(click.ParamType):  # type: ignore[type-arg, unused-ignore]
    """A flag whose value is a `Moment`."""

    name = "revision|time"

    def convert(self, value: Any, param: Any, ctx: Any) -> Moment:
        from esker.backup.moments import parse_moment

        try:
            return parse_moment(value, datetime.now(UTC))
        except ValueError as error:
            self.fail(str(error), param, ctx)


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


def global_options() -> list[click.Option]:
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
        _global("--secret-file", help=f"file with the cluster's secret; or set {secret.VARIABLE}"),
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
    names = (
        "endpoints",
        "discovery_srv",
        "discovery_srv_name",
        "secret_file",
        "cacert",
        "cert",
        "key",
    )
    switches = ("insecure_discovery", "insecure_transport", "insecure_skip_tls_verify")
    values = {name: given[name] for name in names if name in given}
    values |= {name: str(given[name]).lower() for name in switches if name in given}
    if "user" in given:
        values["user"] = given["user"].partition(":")[0]
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]


def _given_format() -> str:
    """etcdctl accepts `-w=json`, of which click keeps the equals sign."""
    given: str = setting("write_out", "simple")
    return given.removeprefix("=")


def write_format() -> str:
    chosen = _given_format()
    if chosen not in FORMATS:
        fail("unsupported output format", BAD_FEATURE)
    return chosen


def take_format(name: str) -> bool:
    """Return whether a format that only the calling command prints was selected. If so, the code
    that it shares with other commands sees the default format from now on.
    """
    if _given_format() != name:
        return False
    click.get_current_context().meta.setdefault(_KEY, {})["write_out"] = "simple"
    return True


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of endpoints, ignoring empty items."""
    found = settings.parse_endpoints(text)
    if not found:
        fail("no available endpoints", BAD_CONNECTION)
    return found


def _discovered() -> tuple[str, ...]:
    domain: str = setting("discovery_srv", "")
    if not domain:
        return ()
    found = discover(domain, setting("discovery_srv_name", ""))
    if setting("insecure_discovery", True):
        return tuple(found)
    return tuple(url for url in found if url.startswith("https:"))


def _tls_file(name: str) -> str:
    """Return a TLS file's path. An empty one is rejected: it usually comes from an unset shell
    variable, and the connection would otherwise fail later with no hint about the flag.
    """
    path: str = setting(name, "")
    if is_set(name) and not path:
        fail(f"empty string is passed to --{name} option", BAD_ARGUMENTS)
    return path


def new_client(*, no_deadline: bool = False, table: bool = True) -> BlockingClient:
    """Return the client that the global flags describe. It is closed when the command ends.

    With `no_deadline`, requests time out only if --command-timeout is given. Pass `table=False` if
    the command cannot print a table, so that `-w table` is rejected before anything is changed.
    """
    from esker.client import BlockingClient, Client

    return _shared(BlockingClient, Client, no_deadline, table)


def new_key_client(*, no_deadline: bool = False, table: bool = True) -> Keys:
    """Like `new_client`, without the time that importing the recipes takes."""
    return _shared(BlockingKeyClient, KeyClient, no_deadline, table)


def _shared(
    kind: type[Blocking], inner: type[KeyClient], no_deadline: bool, table: bool
) -> Blocking:
    if write_format() == "table" and not table:
        fail("table not supported as output format", BAD_FEATURE)
    client: Any = client_in_use()
    if not isinstance(client, kind):
        root = click.get_current_context().find_root()
        client = root.meta[_CLIENT] = root.with_resource(kind(inner(_settings())))
        if setting("debug", False):
            click.echo(client.settings, err=True)
    if no_deadline and not is_set("command_timeout"):
        client = client.with_options(timeout=None)
    return cast(Blocking, client)


def client_in_use() -> Keys | None:
    """Return the client, if the command has asked for it."""
    client: Keys | None = click.get_current_context().meta.get(_CLIENT)
    return client


def _settings() -> settings.Settings:
    token: str = setting("auth_jwt_token", "").strip()
    if not (token.isascii() and token.isprintable()):
        fail("--auth-jwt-token must be one line of ASCII characters", BAD_ARGUMENTS)
    name, password = ("", "") if token else _credentials()
    timeout = setting("command_timeout", 5.0)
    return settings.Settings(
        _discovered() or parse_endpoints(setting("endpoints", "127.0.0.1:2379")),
        user=name,
        password=password,
        token=token,
        secret=_secrets() or None,
        cacert=_tls_file("cacert"),
        cert=_tls_file("cert"),
        key=_tls_file("key"),
        tls=not setting("insecure_transport", True),
        skip_verify=setting("insecure_skip_tls_verify", False),
        timeout=timeout,
        retry_timeout=timeout,
        dial_timeout=setting("dial_timeout", min(2.0, timeout)),
        keepalive_time=setting("keepalive_time", 2.0),
        keepalive_timeout=setting("keepalive_timeout", 6.0),
        max_request_bytes=setting("max_request_bytes", 0),
        max_recv_bytes=setting("max_recv_bytes", 0),
    )


def _secrets() -> tuple[str, ...]:
    try:
        return secret.find_secrets(setting("secret_file", ""), os.environ)
    except ValueError as error:
        fail(str(error), BAD_ARGUMENTS)


def error_text(error: BaseException) -> str:
    """Return an error's message. A timeout gets etcdctl's words, which scripts look for."""
    if isinstance(error, OutcomeUnknown) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, Unreachable | NoLeader):
        return f"context deadline exceeded ({error})"
    return str(error)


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
    import getpass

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


def confirm(question: str, flag: str = "--yes") -> None:
    """Fail unless the user agrees."""
    try:
        click.confirm(question, abort=True, err=True)
    except click.Abort:
        fail(f"nothing was changed. Enter y to confirm, or pass {flag} in a script")


def key_range(keys: Sequence[str], *, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` of one or two arguments, which the caller has checked."""
    key, *end = map(os.fsencode, keys)
    if from_key:
        return key or b"\0", b"\0"
    return op.key_range(key, end[0] if end else None, prefix=prefix)


def parse_int(text: str, message: str, *, base: int = 10, exit_code: int = BAD_ARGUMENTS) -> int:
    """Parse a 64-bit integer. On error, fail with `message`, where `{}` stands for the reason."""
    try:
        if -(1 << 63) <= (number := int(text, base)) < 1 << 63:
            return number
        problem = "value out of range"
    except ValueError:
        problem = "invalid syntax"
    fail(message.format(f'strconv.ParseInt: parsing "{text}": {problem}'), exit_code)
