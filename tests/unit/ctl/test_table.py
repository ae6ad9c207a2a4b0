"""docs/differences.md lists every command and flag of etcdctl 3.7, and eskerctl has them."""

from __future__ import annotations

import re
from typing import NamedTuple

import click
import pytest

from esker.ctl.cli import cli
from esker.ctl.options import global_options
from tests.cluster.etcdctl import documented_flags
from tests.cluster.harness import ROOT

ALL = "all commands"


class Row(NamedTuple):
    same: set[str]
    different: set[str]
    missing: str


def rows() -> dict[str, Row]:
    """The rows of the table of commands and flags, by command."""
    page = (ROOT / "docs/differences.md").read_text(encoding="utf-8")
    text = page[page.index("### Commands and flags") :].partition("\n#")[0]
    found = {}
    for line in text.splitlines()[4:]:
        if line:
            command, same, different, missing = (cell.strip() for cell in line.split("|")[1:-1])
            flags = (set(re.findall(r"`(--[a-z-]+)`", cell)) for cell in (same, different))
            found[command.strip("`")] = Row(*flags, missing)
    return found


def command_named(name: str) -> click.Command:
    command: click.Command = cli
    for word in name.split():
        assert isinstance(command, click.Group)
        found = command.get_command(click.Context(command), word)
        assert found is not None and word in command.list_commands(click.Context(command))
        command = found
    return command


@pytest.mark.parametrize("name", rows())
def test_flags_exist(name: str) -> None:
    row = rows()[name]
    options = global_options() if name == ALL else command_named(name).params
    flags = {flag for option in options for flag in option.opts}
    assert row.same | row.different <= flags
    assert row.missing == ""


@pytest.mark.compat
def test_the_table_is_complete() -> None:
    table, documented = rows(), documented_flags()
    assert len(documented) > 40
    for command, flags in documented.items():
        row = table[command or ALL]
        assert set(flags) <= row.same | row.different, command
