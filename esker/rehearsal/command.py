"""The command `esker rehearse`: its arguments and its report."""

from __future__ import annotations

import logging
import math
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence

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
from esker.rehearsal.verdicts import FAILED, NOTE, Verdict
from esker.scratch import scratch_directory
from esker.snapshots.errors import SnapshotError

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
@_like_etcdctl("user", "NAME[:PASSWORD] of a user with the root role")
@_like_etcdctl("password", "password for --user")
@_like_etcdctl("cacert", "CA of the members' certificates [--trusted-ca-file]")
@_like_etcdctl("cert", "client certificate [--cert-file]")
@_like_etcdctl("key", "private key for --cert [--key-file]")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED, metavar="[ETCD'S FLAGS]")
def main(flags: Sequence[str], env_file: str, **login: str) -> None:
    """Find out what would happen if this etcd member switched to esker. Changes nothing.

    Run it beside each member while etcd serves, with that member's flags or variables. It converts
    a copy of the data in TMPDIR, or else /var/tmp, and starts esker on a private socket.

    The exit status is 0 if the member is ready to switch, 1 if not, and 2 if that is unknown.
    """
    logging.disable()  # The adoption's log is about the copy.
    for number in (signal.SIGTERM, signal.SIGHUP):  # Unwind, so that the copy is deleted.
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: sys.exit(UNKNOWN))
    try:
        status = _rehearse(flags, env_file, login)
    except (CannotRehearse, SnapshotError, Error, OSError, UnicodeError) as error:
        # etcd says "user not found" if the certificate's common name is no user.
        is_unknown = re.search("user (name )?not found", str(error))
        needs_root = is_unknown or isinstance(error, LoginRequired | PermissionDenied)
        hint = ". Give a --user that has the root role" if needs_root else ""
        click.echo(f"esker rehearse: {reason(error)}{hint}", err=True)
        status = UNKNOWN
    except (KeyboardInterrupt, click.Abort):
        click.echo("esker rehearse: interrupted", err=True)
        status = UNKNOWN
    sys.exit(status)


def _rehearse(flags: Sequence[str], env_file: str, login: dict[str, str]) -> int:
    try:
        config = load_beside(flags, env_file)
    except ConfigError as error:
        verdicts = [Verdict("flags", FAILED, text) for text in error.errors]
        verdicts += [Verdict("flags", NOTE, text) for text in error.notes]
        return _report(verdicts, "This member")
    if config.secrets:
        raise CannotRehearse("etcd cannot use a secret. Add it after the switch")
    parent = os.environ.get("TMPDIR") or "/var/tmp"  # /tmp is often in memory, which etcd needs.
    with (
        scratch_directory(parent) as scratch,
        _connect(config, **login) as client,
    ):
        rehearsal = Rehearsal(config, scratch, TERMINAL)
        status = _report(rehearsal.run(client), config.name)
    if status == READY and rehearsal.forecast:
        click.echo("\n".join(_describe(rehearsal.forecast)))
    return status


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


def _report(verdicts: Iterable[Verdict], name: str) -> int:
    status = READY
    for verdict in verdicts:
        click.echo(": ".join(verdict))
        if verdict.result == FAILED:
            status = NOT_READY
    click.echo(f"\n{name} is {'ready' if status == READY else 'NOT ready'} to switch.")
    return status


def _describe(forecast: Forecast) -> Iterator[str]:
    pause = human_duration(math.ceil(forecast.pause))
    yield f"\nWrites will pause for about {pause}, plus the time until all members are switched."
    yield f"The new database will take {human_bytes(forecast.database_bytes)}, beside etcd's files."
    yield "\nUntil the last member has switched, you can start etcd again, and lose nothing."
    yield from forecast.way_back
