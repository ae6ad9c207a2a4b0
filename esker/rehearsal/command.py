"""The command `esker rehearse`: its arguments and its report."""

from __future__ import annotations

import logging
import math
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby

import click

from esker.client import (
    BlockingClient,
    Error,
    LoginRequired,
    PermissionDenied,
    connect_blocking,
)
from esker.ctl.progress import TERMINAL
from esker.node.config.env_file import load_beside
from esker.node.config.load import ConfigError
from esker.node.config.settings import NodeConfig
from esker.node.runtime.logs import reason
from esker.objects.units import human_bytes, human_duration
from esker.rehearsal.checks import Forecast, Rehearsal
from esker.rehearsal.live import CannotRehearse
from esker.rehearsal.verdicts import FAILED, NOTE, RESULTS, Verdict
from esker.scratch import scratch_directory
from esker.tool_error import ToolError

READY, NOT_READY, UNKNOWN = 0, 1, 2


def _like_etcdctl(name: str, text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    variables = [f"{prefix}_{name.upper()}" for prefix in ("ESKERCTL", "ETCDCTL")]
    return click.option(f"--{name}", default="", envvar=variables, help=text)


@click.command(
    context_settings={"ignore_unknown_options": True, "help_option_names": ["--help"]},
    options_metavar="[OPTIONS]",
)
@click.option("--env-file", default="", metavar="FILE", help="a file with etcd's ETCD_* variables")
@click.option("--endpoints", default="", help="this member's client URL [--advertise-client-urls]")
@click.option("--drop-v2-keys", is_flag=True, help="accept that keys of the v2 API are left behind")
@_like_etcdctl("user", "NAME[:PASSWORD] of a user with the root role")
@_like_etcdctl("password", "password for --user")
@_like_etcdctl("cacert", "CA of the members' certificates [--trusted-ca-file]")
@_like_etcdctl("cert", "client certificate [--cert-file]")
@_like_etcdctl("key", "private key for --cert [--key-file]")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED, metavar="[ETCD'S FLAGS]")
def main(flags: Sequence[str], env_file: str, *, drop_v2_keys: bool, **login: str) -> None:
    """Find out what would happen if this etcd member switched to esker. Changes nothing.

    Run it beside each member while etcd serves, with that member's flags or variables. It converts
    a copy of the data in TMPDIR, or else /var/tmp, and starts esker on a private socket.

    The exit status is 0 if the member is ready to switch, 1 if not, and 2 if that is unknown.
    """
    logging.disable()  # The adoption's log is about the copy.
    for number in (signal.SIGTERM, signal.SIGHUP):  # Unwind, so that the copy is deleted.
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: sys.exit(UNKNOWN))
    verdicts: list[Verdict] = []
    try:
        status = _rehearse(flags, env_file, login, verdicts, drop_v2_keys=drop_v2_keys)
    except (CannotRehearse, ToolError, Error, OSError, UnicodeError) as error:
        # etcd says "user not found" if the certificate's common name is no user.
        is_unknown = re.search("user (name )?not found", str(error))
        needs_root = is_unknown or isinstance(error, LoginRequired | PermissionDenied)
        hint = ". Give a --user that has the root role" if needs_root else ""
        click.echo(f"esker rehearse: {reason(error)}{hint}", err=True)
        _list(each for each in verdicts if each.result == FAILED)
        status = UNKNOWN
    except (KeyboardInterrupt, click.Abort):
        click.echo("esker rehearse: interrupted", err=True)
        status = UNKNOWN
    sys.exit(status)


def _rehearse(
    flags: Sequence[str],
    env_file: str,
    login: dict[str, str],
    verdicts: list[Verdict],
    *,
    drop_v2_keys: bool,
) -> int:
    """`verdicts` gets each as it is reached, so that an error hides none of the failures."""
    try:
        config = load_beside(flags, env_file)
    except ConfigError as error:
        verdicts += [Verdict("flags", FAILED, text) for text in error.errors]
        verdicts += [Verdict("flags", NOTE, text) for text in error.notes]
        return _report(verdicts, "This member", None)
    if config.secrets:
        raise CannotRehearse("etcd cannot use a secret. Add it after the switch")
    parent = os.environ.get("TMPDIR") or "/var/tmp"  # /tmp is often in memory, which etcd needs.
    with (
        scratch_directory(parent) as scratch,
        _connect(config, **login) as client,
    ):
        rehearsal = Rehearsal(config, scratch, TERMINAL, may_drop_v2_keys=drop_v2_keys)
        verdicts.extend(rehearsal.run(client))
    return _report(verdicts, config.name, rehearsal.forecast)


def _connect(
    config: NodeConfig,
    *,
    endpoints: str,
    user: str,
    password: str,
    cacert: str,
    cert: str,
    key: str,
) -> BlockingClient:
    if user and not password:
        user, colon, password = user.partition(":")
        password = password if colon else click.prompt("Password", hide_input=True, err=True)
    if config.trusted_ca_file and not cert:
        cert, key = config.cert_file, config.key_file
    return connect_blocking(
        endpoints or config.advertise_client_urls,
        user=user,
        password=password,
        cacert=cacert or config.trusted_ca_file,
        cert=cert,
        key=key,
        skip_verify=config.auto_tls and not (config.cert_file or cacert),
        retry_timeout=5.0,
    )


def _report(verdicts: Sequence[Verdict], name: str, forecast: Forecast | None) -> int:
    if any(verdict.result == FAILED for verdict in verdicts):
        click.echo(f"{name} is NOT ready to switch.")
        _list(verdicts)
        return NOT_READY
    click.echo(f"{name} is ready to switch.")
    if forecast:
        pause = human_duration(math.ceil(forecast.pause))
        size = human_bytes(forecast.database_bytes)
        click.echo(f"Writes will pause for about {pause}, if all members are switched at once.")
        click.echo(f"The new database will take {size}, beside etcd's files.")
    _list(verdicts)
    if forecast:
        click.echo(
            "\nUntil the last member has switched, you can start etcd again, and lose nothing."
        )
        click.echo("\n".join(forecast.way_back))
    return READY


def _list(verdicts: Iterable[Verdict]) -> None:
    """Print a paragraph for each kind of result."""
    ordered = sorted(verdicts, key=lambda verdict: RESULTS.index(verdict.result))
    for _, group in groupby(ordered, key=lambda verdict: verdict.result):
        click.echo("".join(f"\n{': '.join(verdict)}" for verdict in group))
