"""Lists the commands, and maps errors to messages and exit codes."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any

import click

from esker.client import (
    AuthenticationFailed,
    Error,
    InvalidSettings,
    LoginRequired,
    NoLeader,
    NoSpace,
    OutcomeUnknown,
    PrefixQuotaExceeded,
    Unavailable,
    Unreachable,
    rpcs,
)
from esker.ctl.options import (
    ARGS,
    BAD_ARGUMENTS,
    BAD_CONNECTION,
    ERROR,
    Failure,
    client_in_use,
    error_text,
    global_options,
)
from esker.ctl.parsing import Group, command_first, write_options
from esker.ctl.views.quota import explanation, prefix_explanation
from esker.node.api.version import VERSION
from esker.tool_error import ToolError

API_VERSION = "3.7"
_PROBE_SECONDS = 1.0

COMMANDS = {
    "alarm": ("maintenance:alarm", "List and disarm alarms."),
    "audit": ("audit:audit", "Say who changed a key, from the members' audit logs."),
    "auth": ("auth:auth", "Enable or disable authentication."),
    "backup": ("backup:backup", "Back up continuously, and restore to a point in time."),
    "check": ("check:check", "Check the cluster's performance under load."),
    "compaction": ("kv:compaction", "Discard the history before a revision."),
    "completion": ("completion:completion", "Print a completion script for bash, zsh or fish."),
    "defrag": ("maintenance:defrag", "Return free space to the file system."),
    "del": ("kv:delete", "Delete a key or a range."),
    "doctor": ("doctor:doctor", "Check a cluster and suggest a fix for each problem."),
    "downgrade": ("maintenance:downgrade", "Prepare for the previous minor version of etcd."),
    "elect": ("lock:elect", "Campaign in an election, and lead until interrupted."),
    "endpoint": ("endpoint:endpoint", "Query the state of each endpoint."),
    "get": ("kv:get", "Read a key or a range."),
    "hashkv": ("snapshot:hashkv", "Hash the history in a snapshot or a database."),
    "lease": ("lease:lease", "Grant, renew, inspect and revoke leases."),
    "lock": ("lock:lock", "Hold a lock until interrupted, or while a command runs."),
    "locks": ("inventory:locks", "List the holders and waiters of locks and elections."),
    "make-mirror": ("mirror:make_mirror", "Mirror keys and their changes to another cluster."),
    "member": ("member:member", "Manage cluster membership."),
    "move-leader": ("member:move_leader", "Transfer leadership to a member."),
    "put": ("kv:put", "Write a key."),
    "queue": ("inventory:queue", "List queues and jobs, and retry or remove dead letters."),
    "quota": ("quota:quota", "Show or set the quotas."),
    "role": ("auth:role", "Manage roles and their permissions."),
    "schedules": ("inventory:schedules", "List schedules, with their last and next ticks."),
    "snapshot": ("snapshot:snapshot", "Save, inspect, verify, restore and convert snapshots."),
    "space": ("space:space", "Explain what fills a database."),
    "top": ("top:top", "Show which clients and prefixes cause the load."),
    "txn": ("kv:txn", "Compare keys and atomically read or change them."),
    "ui": ("ui:ui", "Serve the web console for a cluster or a file."),
    "undo": ("undo:undo", "Put keys back to an earlier revision or time."),
    "user": ("auth:user", "Manage users, their passwords and their roles."),
    "watch": ("watch:watch", "Watch for changes."),
}


class _Root(Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, command_first(ctx, self, args))

    def invoke(self, ctx: click.Context) -> Any:
        """Add advice to an error as notes, while the client is still open."""
        try:
            return super().invoke(ctx)
        except (Error, Failure) as error:
            for line in _advice(error if isinstance(error, Error) else error.__context__):
                error.add_note(line)
            raise


@click.group(
    "eskerctl", cls=_Root, lazy=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]}
)
def cli() -> None:
    """Control an esker cluster, or any other server with etcd's v3 API."""


@cli.command("version")
def show_version() -> None:
    """Show the eskerctl and API versions."""
    click.echo(f"eskerctl version: {VERSION}")
    click.echo(f"API version: {API_VERSION}")


@cli.command("help")
@ARGS
def show_help(args: Sequence[str]) -> None:
    """Show help for a command: help <command>."""
    cli.main([*args, "--help"], prog_name="eskerctl", standalone_mode=False)


@cli.command("options")
@click.pass_context
def show_options(ctx: click.Context) -> None:
    """List the flags that every command accepts."""
    formatter = ctx.make_formatter()
    write_options(ctx, formatter, "Global flags", global_options())
    click.echo(formatter.getvalue(), nl=False)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Errors go to stderr as `Error: ...`."""
    try:
        code = cli.main(arguments, prog_name="eskerctl", standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message())
        return 0
    except click.exceptions.Abort:
        return _print_error(Failure("interrupted"), ERROR)
    except click.UsageError as error:
        return _print_error(error, ERROR)
    except click.ClickException as error:
        return _print_error(error, error.exit_code)
    except InvalidSettings as error:
        return _print_error(error, BAD_ARGUMENTS)
    except AuthenticationFailed as error:
        return _print_error(error, BAD_CONNECTION)
    except (Error, ToolError) as error:
        return _print_error(error, ERROR)
    except BrokenPipeError:
        # The reader closed the pipe, as in `eskerctl get ... | head`.
        sys.stderr.close()
        return ERROR
    return code if isinstance(code, int) else 0


def _print_error(error: Exception, code: int) -> int:
    text = error.format_message() if isinstance(error, click.ClickException) else error_text(error)
    for line in (f"Error: {text}", *getattr(error, "__notes__", ())):
        click.echo(line, err=True)
    return code


def _advice(error: BaseException | None) -> Iterator[str]:
    match error:
        case PrefixQuotaExceeded():
            yield prefix_explanation(error.details)
        case NoSpace() if error.details:
            yield explanation(error.details)
        case LoginRequired():
            yield "Authentication is enabled: log in with --user NAME:PASSWORD."
        case OutcomeUnknown():
            yield "The request may or may not have been applied."
            yield from _advice(error.__cause__)
        case Unreachable() if not error.maybe_applied and _ignores_tls_files():
            yield "--cacert, --cert and --key are ignored for an http:// endpoint. Use https://."
        case Unavailable() if error.maybe_applied or not isinstance(error, Unreachable):
            if isinstance(error, NoLeader) or _is_leaderless():
                yield (
                    "There is no leader: the cluster has lost quorum, or these endpoints are cut"
                    " off from it. `eskerctl doctor` shows which members are down."
                )


def _ignores_tls_files() -> bool:
    client = client_in_use()
    if client is None or not client.settings.has_tls_files:
        return False
    addresses = map(client.settings.address_of, client.endpoints)
    return any(not (address.is_tls or address.path) for address in addresses)


def _is_leaderless() -> bool:
    """Return whether the first endpoint that responds has no leader."""
    client = client_in_use()
    if client is None:
        return False
    try:
        impatient = client.with_options(timeout=_PROBE_SECONDS, retry_timeout=0)
        return not impatient.call(rpcs.STATUS).leader
    except Error as error:
        return isinstance(error, NoLeader)  # Logging in needs a leader too.
