"""eskerctl has every command and flag of etcdctl 3.7."""

from __future__ import annotations

import click

from esker.ctl.cli import cli
from esker.ctl.options import global_options
from tests.cluster.programs.etcdctl import documented_flags


def command_named(name: str) -> click.Command:
    command: click.Command = cli
    for word in name.split():
        assert isinstance(command, click.Group)
        found = command.get_command(click.Context(command), word)
        assert found is not None and word in command.list_commands(click.Context(command))
        command = found
    return command


def test_no_flag_of_etcdctl_is_missing() -> None:
    documented = documented_flags()
    assert len(documented) > 40
    for command, flags in documented.items():
        options = command_named(command).params if command else global_options()
        assert set(flags) <= {flag for option in options for flag in option.opts}, command
