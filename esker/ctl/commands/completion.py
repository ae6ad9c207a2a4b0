"""`completion`: print a shell completion script."""

from __future__ import annotations

from collections.abc import Sequence

import click
from click.shell_completion import get_completion_class

from esker.ctl.options import ARGS, BAD_ARGUMENTS, fail
from esker.ctl.parsing import Command

SHELLS = ("bash", "zsh", "fish")


@click.command("completion", cls=Command)
@ARGS
@click.pass_context
def completion(ctx: click.Context, args: Sequence[str]) -> None:
    """Print a completion script for bash, zsh or fish: source <(eskerctl completion bash)."""
    if len(args) != 1 or args[0] not in SHELLS:
        fail(f"completion command needs one of {', '.join(SHELLS)}", BAD_ARGUMENTS)
    shell = get_completion_class(args[0])
    assert shell is not None, f"click does not support {args[0]}"
    click.echo(shell(ctx.find_root().command, {}, "eskerctl", "_ESKERCTL_COMPLETE").source())
