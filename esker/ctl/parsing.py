"""Reads the command line as etcdctl does, and formats the help pages.

Any flag may appear anywhere: `eskerctl --data-dir DIR snapshot restore FILE`. A boolean accepts
`--prefix=false`, and a command may be shortened to any prefix that is not ambiguous.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import click

from esker.ctl.options import global_options

_WHOLE_SUMMARY = 1000
"""A length limit that no summary reaches."""


class Command(click.Command):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        own = {param.name for param in self.params}
        self._globals = [option for option in global_options() if option.name not in own]
        self.params += self._globals

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        flags = {
            name: option.secondary_opts
            for option in self.params
            if isinstance(option, click.Option) and option.is_flag
            for name in option.opts
        }
        return super().parse_args(ctx, plain_booleans(args, flags))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the command's own options and its subcommands, and only then the global options."""
        own = [param for param in self.get_params(ctx) if param not in self._globals]
        write_options(ctx, formatter, "Options", own)
        if isinstance(self, click.Group):
            self.format_commands(ctx, formatter)
        write_options(ctx, formatter, "Global options", self._globals)

    def get_short_help_str(self, limit: int = 0) -> str:
        """Return the first sentence of the help. A list of commands wraps it, and cuts nothing."""
        return super().get_short_help_str(_WHOLE_SUMMARY)


def write_options(
    ctx: click.Context,
    formatter: click.HelpFormatter,
    title: str,
    params: Sequence[click.Parameter],
) -> None:
    options = (param for param in params if isinstance(param, click.Option))
    with formatter.section(title):
        formatter.write_dl([row for option in options if (row := option.get_help_record(ctx))])


def plain_booleans(args: Sequence[str], flags: Mapping[str, Sequence[str]]) -> list[str]:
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


class Group(Command, click.Group):
    """A group of commands. `lazy` maps further names to `module:attribute` in `ctl.commands`, and
    to a summary, so that listing them imports none.
    """

    command_class = Command

    def __init__(
        self, *arguments: Any, lazy: Mapping[str, tuple[str, str]] = {}, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*self.commands, *self._lazy])

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = [(name, summary) for name, (_, summary) in self._lazy.items()]
        rows += [(name, each.get_short_help_str()) for name, each in self.commands.items()]
        with formatter.section("Commands"):
            formatter.write_dl(sorted(rows))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        names = self.list_commands(ctx)
        if cmd_name in names:
            return self._load(cmd_name)
        found = [name for name in names if cmd_name and name.startswith(cmd_name)]
        return self._load(found[0]) if len(found) == 1 else None

    def _load(self, name: str) -> click.Command:
        if name in self.commands:
            return self.commands[name]
        module, _, attribute = self._lazy[name][0].partition(":")
        command: click.Command = getattr(import_module(f"esker.ctl.commands.{module}"), attribute)
        return command


class _Reading(NamedTuple):
    """One way to read a command line. Each of the `flags` is a name and perhaps its value."""

    command: click.Command
    names: Sequence[str]
    flags: Sequence[Sequence[str]]
    rest: Sequence[str]


def command_first(ctx: click.Context, root: Group, args: Sequence[str]) -> list[str]:
    """Move the flags that come before a command's names behind them.

    Only the command knows whether a flag takes a value, and that value may look like a command, as
    in `--data-dir backup snapshot restore FILE`. So try both for each such flag, and choose the
    reading whose command agrees with the most flags.
    """

    def score(reading: _Reading) -> tuple[int, int]:
        misfits = [_size(ctx, reading.command, flag[0]) != len(flag) for flag in reading.flags]
        return -sum(misfits), len(reading.names)

    def is_complete(reading: _Reading) -> bool:
        return not isinstance(reading.command, Group) or reading.command.invoke_without_command

    readings = list(_readings(ctx, _Reading(root, [], [], args)))
    best = max([each for each in readings if is_complete(each)] or readings, key=score)
    return [*best.names, *(word for flag in best.flags for word in flag), *best.rest]


def _readings(ctx: click.Context, start: _Reading) -> Iterator[_Reading]:
    command, names, flags, rest = start
    if not isinstance(command, Group) or not rest or rest[0] in ("-", "--"):
        yield start
    elif rest[0].startswith("-"):
        known = _size(ctx, command, rest[0])
        for size in [known] if known else [1] if "=" in rest[0] else [2, 1]:
            yield from _readings(ctx, _Reading(command, names, [*flags, rest[:size]], rest[size:]))
    elif found := command.get_command(ctx, rest[0]):
        yield from _readings(ctx, _Reading(found, [*names, rest[0]], flags, rest[1:]))
    else:
        yield start


def _size(ctx: click.Context, command: click.Command, flag: str) -> int:
    """Return how many arguments a flag takes up, or 0 if the command has no such flag."""
    name = flag.partition("=")[0] if flag.startswith("--") else flag[:2]
    for param in command.get_params(ctx):
        if isinstance(param, click.Option) and name in (*param.opts, *param.secondary_opts):
            return 1 if param.is_flag or name != flag else 2
    return 0
