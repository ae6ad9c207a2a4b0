"""eskerctl's entry point: registers the commands and maps errors to messages and exit codes."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version

import click

from esker.ctl import (
    auth,
    check,
    completion,
    doctor,
    endpoint,
    kv,
    lease,
    lock,
    maintenance,
    member,
    mirror,
    quota,
    role,
    snapshot,
    space,
    top,
    txn,
    user,
    watch,
)
from esker.ctl.backup.commands import backup
from esker.ctl.client import AuthenticationFailed, CallError
from esker.ctl.discovery import LookupFailed
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_CONNECTION,
    ERROR,
    Command,
    Group,
    global_options,
)
from esker.ctl.tls import BadFile
from esker.ctl.ui.command import ui
from esker.ctl.undo.command import undo

API_VERSION = "3.7"


@click.group("eskerctl", cls=Group, context_settings={"help_option_names": ["-h", "--help"]})
def cli() -> None:
    """Control an esker cluster, or any other server with etcd's v3 API."""


@cli.command("version", cls=Command)
def show_version() -> None:
    """Show the eskerctl and API versions."""
    try:
        number = version("esker")
    except PackageNotFoundError:  # Running from a source checkout.
        number = "not installed"
    click.echo(f"eskerctl version: {number}")
    click.echo(f"API version: {API_VERSION}")


@cli.command("help", cls=Command)
@ARGS
def show_help(args: Sequence[str]) -> None:
    """Show help for a command: help <command>."""
    cli.main([*args, "--help"], prog_name="eskerctl", standalone_mode=False)


@cli.command("options", cls=Command)
@click.pass_context
def show_options(ctx: click.Context) -> None:
    """List the flags that every command accepts."""
    formatter = ctx.make_formatter()
    with formatter.section("Global flags"):
        formatter.write_dl([row for one in global_options() if (row := one.get_help_record(ctx))])
    click.echo(formatter.getvalue(), nl=False)


for command in (
    kv.put,
    kv.get,
    kv.delete,
    kv.compaction,
    txn.txn,
    lease.lease,
    lock.lock,
    lock.elect,
    auth.auth,
    user.user,
    role.role,
    mirror.make_mirror,
    check.check,
    completion.completion,
    doctor.doctor,
    watch.watch,
    endpoint.endpoint,
    maintenance.defrag,
    maintenance.alarm,
    maintenance.downgrade,
    maintenance.move_leader,
    member.member,
    quota.quota,
    snapshot.snapshot,
    snapshot.hashkv,
    backup,
    space.space,
    top.top,
    ui,
    undo,
):
    cli.add_command(command)
cli.add_command(kv.compaction, "compact")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with the code that etcdctl would use."""
    sys.exit(run(arguments))


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Errors go to stderr as `Error: ...`."""
    try:
        code = cli.main(arguments, prog_name="eskerctl", standalone_mode=False)
    except click.exceptions.Abort:
        return _print_error("interrupted", ERROR)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message())
        return 0
    except click.UsageError as error:
        return _print_error(error.format_message(), ERROR)
    except click.ClickException as error:
        return _print_error(error.format_message(), error.exit_code)
    except BadFile as error:
        return _print_error(str(error), BAD_ARGUMENTS)
    except LookupFailed as error:
        return _print_error(str(error), ERROR)
    except AuthenticationFailed as error:
        return _print_error(str(error), BAD_CONNECTION)
    except CallError as error:
        _print_error(str(error), ERROR)
        if "prefix" in error.facts:
            click.echo(quota.prefix_explanation(error.facts), err=True)
        elif "quota" in error.facts:
            click.echo(quota.explanation(error.facts), err=True)
        if error.message.endswith("user name is empty"):
            click.echo("Authentication is enabled: log in with --user NAME:PASSWORD.", err=True)
        return ERROR
    except BrokenPipeError:
        # The reader closed the pipe, as in `eskerctl get ... | head`.
        sys.stderr.close()
        return ERROR
    return code if isinstance(code, int) else 0


def _print_error(message: str, code: int) -> int:
    click.echo(f"Error: {message}", err=True)
    return code


if __name__ == "__main__":
    main()
