"""Every command and flag in the table in docs/etcdctl.md exists.

With ETCDCTL=/path/to/etcdctl-3.5, a second test checks that the table is complete.
"""

from __future__ import annotations

import os
import re
import subprocess
from typing import NamedTuple

import click
import pytest

from esker.ctl.__main__ import cli
from esker.ctl.options import global_options
from tests.cluster.etcd_programs import RELEASES
from tests.cluster.harness import ROOT

ETCDCTL = os.environ.get("ETCDCTL", RELEASES[-1].etcdctl)
ALL = "all commands"


class Row(NamedTuple):
    same: set[str]
    different: set[str]
    missing: str


def rows() -> dict[str, Row]:
    """The rows of the first table, by command."""
    text = (ROOT / "docs/etcdctl.md").read_text(encoding="utf-8").split("\n## ")[1]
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
        command = command.commands[word]
    return command


@pytest.mark.parametrize("name", rows())
def test_flags_exist(name: str) -> None:
    row = rows()[name]
    options = global_options() if name == ALL else command_named(name).params
    flags = {flag for option in options for flag in option.opts}
    assert row.same | row.different <= flags
    assert row.missing == ""


@pytest.mark.skipif(not ETCDCTL, reason="ETCDCTL does not name an etcdctl of version 3.5")
@pytest.mark.compat
def test_the_table_is_complete() -> None:
    commands = help_of("").split("COMMANDS:")[1].split("OPTIONS:")[0]
    names = re.findall(r"^\t([a-z-]+(?: [a-z-]+)?)\t", commands, re.MULTILINE)
    assert len(names) > 40
    table = rows()
    for name in names:
        options = re.split(r"\n(?:GLOBAL )?OPTIONS:", help_of(name))[1]
        wanted = set(re.findall(r"^ +(?:-\w, )?(--[a-z-]+)", options, re.MULTILINE)) - {"--help"}
        assert wanted <= table[name].same | table[name].different, name
    options = help_of("").split("OPTIONS:")[1]
    assert set(re.findall(r"--[a-z-]+(?==|\[)", options)) - {"--help"} <= table[ALL].same


def help_of(name: str) -> str:
    done = subprocess.run([ETCDCTL, *name.split(), "--help"], capture_output=True, check=True)
    return done.stdout.decode()
